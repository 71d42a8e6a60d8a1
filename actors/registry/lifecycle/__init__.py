"""Hibernates, wakes and deletes databases."""
