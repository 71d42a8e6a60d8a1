"""Requests that are spread over many tenants."""
