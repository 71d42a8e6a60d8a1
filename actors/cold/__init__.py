"""Cold storage: keeps each database's log and snapshots in an object store, and restores databases from them.

A database's objects are its *archive*. Data is *archived* once it is durable in the store.
A *log chunk* is a log entry or one part of a large entry, and a *log segment* is an object that holds
log chunks. A *snapshot chunk* is an object that holds some of a snapshot's pages.
"""

from raylite.protocol.errors.extras import require_server

require_server("direct access to cold storage")
