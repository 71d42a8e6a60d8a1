"""The startup steps that Ray clusters and local systems share: data directory, cold storage and machine checks."""

from raylite.protocol.errors.extras import require_server

require_server()
