"""Sends one query to a primary or replica, with retries."""
