"""Runs one gateway as several processes, for `raylite serve --workers` (docs/operations/gateways.md).

All workers accept connections from one socket. They share no memory: each piece of state has one owner, to which the
others relay the requests that need it. The first worker is the gateway's actor, which supervises the others.
"""
