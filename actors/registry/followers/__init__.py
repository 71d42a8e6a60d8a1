"""Runs the follower actors, and creates the logs of new and recovered databases on them."""
