"""Sends one query to the right primary or replica, directly or through a gateway, and retries it safely."""
