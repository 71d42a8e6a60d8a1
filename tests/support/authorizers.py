"""Authorizers for tests of the gateway's middleware."""

from __future__ import annotations


class NamedByToken:
    async def who(self, token):
        return token
