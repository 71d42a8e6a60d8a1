"""Finds and repairs databases that have lost a follower, a primary or a replica."""
