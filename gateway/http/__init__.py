"""Cloudflare D1's HTTP protocols as one ASGI application, which depends on neither Ray nor a particular server."""
