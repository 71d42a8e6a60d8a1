"""Limits and timeouts that users meet, or that several modules share. The name of a size or duration ends in its unit.

A module may define a limit that only it uses. The docstrings of the limits that users meet are published in
docs/reference/limits.md.
"""

from __future__ import annotations

from raylite.protocol.errors import name_rules

# What a caller may send
SQL_BYTES = 1_000_000
"""Maximum length of one SQL statement."""
PARAMETERS = 32_766
"""Maximum number of values bound to one statement."""
VALUE_BYTES = 64 << 20
"""Maximum size of one TEXT or BLOB value.
In a result with more than 32 columns, a value is limited to 2 GiB divided by the number of columns."""
ROW_BYTES = VALUE_BYTES + (1 << 20)
"""Maximum size of one row."""
FILE_INSERT_BYTES = 2 * ROW_BYTES + SQL_BYTES
"""Maximum length of one INSERT statement in an imported file. It fits the largest row in hexadecimal."""
SCRIPT_BYTES = 64 << 20
"""Maximum length of the script passed to `exec`."""
ERROR_MESSAGE_CHARACTERS = 10_000
"""Maximum length of SQLite's message in an error. The middle of a longer one is left out."""
FILE_RESULT_STATEMENTS = 1000
"""Number of statements that `raylite execute --file` reports. Later ones are reported only if they return columns."""
BATCH_STATEMENTS = 10_000
"""Maximum number of statements in a batch."""
MANY_ROWS = 100_000
"""Maximum number of parameter rows in one `run_many` call."""
MAX_RESULT_BYTES_SETTING = 256 << 20
"""The largest value of the `result_bytes` setting. A network frame must be able to hold a result of this size."""
STUCK_SECONDS = 5.0
"""Time that a timed-out statement has to stop. If it keeps running, raylite restarts the actor."""
STUCK_PROCESS_EXIT_GRACE_SECONDS = 0.1
"""Time to send errors to the callers of a stuck statement before the process exits."""
DATABASE_BYTES = 256 << 30
"""Size at which a database refuses to grow. The supported size is 10 GB, the largest that has been tested."""
SQLITE_BUSY_TIMEOUT_SECONDS = 1.0
"""Time that a statement waits for a file lock that another connection holds."""
NAME_CHARACTERS = name_rules.NAME_CHARACTERS
"""Maximum length of a database name."""

# Replication
FOLLOWERS = 5
"""Number of durability followers per database. A majority of them is a quorum."""
FOLLOWER_NODES = 64
"""Maximum number of nodes that run a durability follower."""
MAX_LOG_CHUNK_BYTES = 1 << 20
"""Maximum size of the pages in one log chunk. A larger log entry is split into several chunks."""
MAX_APPEND_MESSAGE_BYTES = 1 << 20
"""Maximum size of the chunks in one append message. A message can always hold one chunk."""
MAX_INFLIGHT_BYTES_PER_PEER = 8 << 20
"""Maximum size of the chunks that a leader has sent to one peer and that the peer has not acknowledged."""
MAX_SHARED_WAL_READS = 12
"""Number of a large entry's chunks that a primary keeps after reading them from the WAL, for its other peers."""
MAX_CHUNKS_WITHHELD_FROM_REPLICAS = 64
"""Number of uncommitted log chunks above which the primary sends chunks to replicas before they are committed.

Below this number, a replica receives the chunks together with the news of their commit.
"""
FOLLOWER_BATCH_BYTES = 256 << 10
"""On a single node, the most log data that a primary collects for the followers that its quorum does not need."""
IN_MEMORY_LOG_BYTES = 32 << 20
"""Size of the recent chunks that a leader keeps in memory for peers that lag."""
MAX_UNCOMMITTED_LOG_CHUNKS = 4096
"""Maximum number of log chunks that may wait for a quorum. Above it, the thread that runs writes pauses."""
FOLLOWER_LOG_BYTES_PER_READ = 4 << 20
"""Size of the log data that one request reads from a follower."""
MIN_LEADER_LEASE_SECONDS = 2.0
"""The shortest leader lease of a primary that an operator can set.

Heartbeats and failure detection are sized for it.
"""
LEASE_CLOCK_DRIFT_SECONDS = 0.2
"""Margin by which a primary treats its lease as shorter than the followers do, to allow for clock drift."""
LEADER_HEARTBEAT_INTERVAL_SECONDS = 0.3
"""Interval at which a leader sends heartbeats to its peers."""
PRIMARY_TICK_SECONDS = 0.1
"""Interval at which a primary checks its heartbeats and deadlines."""
QUORUM_CHECK_CACHE_SECONDS = MIN_LEADER_LEASE_SECONDS / 8
"""Time for which a primary reuses a successful check that a quorum of followers responds."""
PEER_UNRESPONSIVE_SECONDS = 1.5
"""Time without a response after which a follower counts as unresponsive."""
LOG_READ_TIMEOUT_SECONDS = 2.0
"""Time after which a read of the log goes to another follower, if the first has stopped responding."""
LOG_READ_QUEUE_SECONDS = 5.0
"""Time that a read of the log may wait for a follower's disk. The follower then rejects it."""
RETRY_DELAY_SECONDS = 0.3
"""Pause before a failed internal request is retried."""
RESTART_WAIT_SECONDS = 10.0
"""After followers restart, the time that a database waits for its missing followers before it opens."""
MIN_FOLLOWER_WAIT_AFTER_RESTART_SECONDS = 1.0
"""Minimum time that a new primary waits for missing followers after a restart, so that distant ones can respond."""
TAKEOVER_LOG_SEARCH_TIMEOUT_SECONDS = 3.0
"""Time that a new primary without all its followers has to find committed entries in cold storage and local files."""
MIN_EPOCHS_SKIPPED_ON_TAKEOVER = 256
"""Minimum number of epochs that a new primary skips if it stops waiting for absent followers.

The absent followers may already have seen the skipped epochs.
"""
MAX_EPOCHS_SKIPPED_ON_TAKEOVER = 1280
"""Maximum number of epochs that a new primary skips if it stops waiting for absent followers."""
MAX_KEPT_LOG_DIGESTS = 65_536
"""Number of recent log positions whose digests a primary or replica keeps, to validate bookmarks exactly."""
MAX_KEPT_EPOCH_START_POSITIONS = 1000
"""Number of epochs whose first position a log records, to validate bookmarks whose digests are no longer kept."""

# Queries
CLIENT_WAIT_PAST_TIMEOUT_SECONDS = 0.5
"""Time that a client keeps waiting after a request's timeout, so that the server's own timeout error arrives first."""
SYNC_CALL_WAIT_PAST_TIMEOUT_SECONDS = 5.0
"""Time beyond a query's timeout for which a blocked thread waits for the event loop that runs the query."""
CONFIRM_SECONDS = 5.0
"""Time that a write waits for a quorum that makes no progress. The write then raises `OutcomeUnknown`."""
BOOKMARK_WAIT_SECONDS = 1.0
"""Time that a replica has to catch up with a session's bookmark. The query then goes to the primary."""
WAITING_QUERIES = 1024
"""Maximum number of writes queued at one primary, or of queries queued in one session. Half as many reads can queue
at a primary or replica. More raise `Overloaded`."""
UNSENT_RESULT_BYTES = 64 << 20
"""Size of the results that a primary, replica or host has not yet sent to one client process or gateway, above which
it discards that process's results of more than 1 MiB. Those reads wait in order, and run again."""
MAX_UNSENT_RESULT_BYTES = 192 << 20
"""Size of those unsent results above which no query of that process starts, except in an open transaction."""
REMEMBERED_KEYS = 16_384
"""Maximum number of recent writes whose idempotency keys a primary keeps, so that it applies a retry only once."""
MIN_REMEMBERED_KEYS = 256
"""Number of those keys that a primary keeps even after `max_query_seconds`, when no query can be retried any more."""
REMEMBERED_KEY_BYTES = 8 << 20
"""Maximum total size of the results that are stored with those idempotency keys."""
OUTCOME_BYTES = 16 << 10
"""Maximum size of a write's returned rows that a retry can resend. Larger rows raise `OutcomeNotKept`."""
MAX_CONCURRENT_READ_ATTEMPTS = 2
"""Maximum number of concurrent attempts of one read. A read that hangs its server must not reach every replica."""
GROUP_COMMIT_WAIT_SECONDS = 0.008
"""Longest time that a write waits for others to join its group commit, while earlier entries wait for a quorum."""
MAX_GROUP_COMMIT_QUERIES = 64
"""Maximum number of queries in a group commit."""
MAX_GROUP_COMMIT_RESULT_BYTES = 16 << 20
"""Maximum total size of the results of a group commit."""
SLOW_QUERY_THRESHOLD_SECONDS = 0.05
"""Run time after which a query counts as slow. It is then interrupted and run again where it delays no other query.

This applies to a query on the event loop, on the connection that is reserved for fast reads, or in a group commit.
"""
MAX_LOOP_BLOCK_FOR_THREAD_SECONDS = 0.003
"""Time that the event loop blocks while it waits for a worker thread's result, before it handles other events."""
MAX_CONCURRENT_SLOW_READS = 4
"""Number of slow reads that a primary or replica runs at a time. One more connection is reserved for fast reads."""
MAX_READER_PROCESSES = 2
"""Number of child processes in which a primary or replica runs the queries of read-only tokens."""
DATABASE_CLOSE_TIMEOUT_SECONDS = 30.0
"""Time that the threads of a closing database have to stop."""
IN_PROCESS_READ_HEARTBEAT_TIMEOUT_SECONDS = 2.0
"""Time without a heartbeat from a replica after which the clients on its node stop reading its file in-process."""
MAX_IDLE_IN_PROCESS_CONNECTIONS = 32
"""Maximum number of idle SQLite connections that a client keeps to one replica's file for in-process reads."""
IN_PROCESS_READ_TIMEOUT_SECONDS = 0.01
"""Run time after which a client interrupts an in-process read, and sends the query to the replica."""
FAST_READ_THRESHOLD_MS = 1.0
"""Run time below which a statement counts as fast. It may then run inline, in-process or over a blocking socket."""
BLOCKING_SOCKET_READ_TIMEOUT_SECONDS = 1.0
"""Time that a thread waits for a read on a blocking socket.

The event loop, which can retry, then takes over the read.
"""
BLOCKING_WRITE_WAIT_SECONDS = 0.05
"""Time that a thread waits for a write on a blocking socket, before the event loop takes over the wait."""
MAX_BLOCKING_SOCKETS = 32
"""Number of blocking sockets to one actor or gateway at which a client sends further queries through its event loop."""
READ_ATTEMPT_SECONDS = 5.0
"""Time without a response after which the client also sends a read to another replica or the primary."""
ROUTE_LOOKUP_TIMEOUT_SECONDS = 1.0
"""Time that the routing actor has to return a database's route. A client that needs it then asks the registry."""
PRIMARY_UNRESPONSIVE_SECONDS = 2 * MIN_LEADER_LEASE_SECONDS
"""Time without a response after which a primary is reported to the registry as missing."""
SQL_CACHE_ENTRIES = 4096
"""Number of entries in a cache that is keyed by SQL."""
MAX_CACHED_SQL_CHARACTERS = 10_000
"""Maximum length of the SQL that a cache uses as a key."""

# Read-only transactions
READ_TRANSACTIONS = 64
"""Maximum number of open read-only transactions of one database. Further ones wait."""
READ_TOKEN_TRANSACTIONS = 8
"""The same limit for the transactions of `read` tokens, each of which takes a child process."""
WAITING_READ_TRANSACTIONS = 128
"""Maximum number of read-only transactions that wait for either limit. More raise `Overloaded`."""
READ_TRANSACTION_WAL_BYTES = 256 << 20
"""Size of the write-ahead log at which new read-only transactions wait for a checkpoint, and open ones must end."""
READ_TRANSACTION_GRACE_SECONDS = 2.0
"""Time that a read-only transaction has to finish when the write-ahead log is too large, or the database moves."""

# Cursors
CURSOR_BATCH_BYTES = 4 << 20
"""Approximate size of the batches in which cursors and `stream` read a result. A smaller result needs no cursor."""
CURSORS = 256
"""Maximum number of open cursors at one primary or replica. More raise `LimitExceeded`."""
CURSOR_BYTES = 32 << 30
"""Maximum size of the unread rows in the cursors of one primary or replica. They also get at most half of the disk's
free space."""
CURSOR_FREE_BYTES = 256 << 20
"""Free disk space that cursors never use."""
CURSOR_LEASE_SECONDS = 60.0
"""Time after which a cursor expires if its client has died or lost its connection."""
CURSOR_IDLE_SECONDS = 3600.0
"""Time after which a cursor expires if the program reads no row from it."""
CURSOR_RECONNECT_TIMEOUT_SECONDS = 5.0
"""Time for which a client tries to reach the actor that holds its cursor. It then raises `CursorLost`."""
MANY_CHUNK_BYTES = 16 << 20
"""Approximate size of the chunks in which `executemany` sends its parameters."""
EXECUTEMANY_FLUSH_SECONDS = 0.25
"""Time after which `executemany` sends the parameters that a slow iterator has produced."""

# Live queries
WATCHERS = 4096
"""Maximum number of live queries and change feed consumers that wait at one primary or replica."""
HOST_WATCHERS = 32_768
"""Maximum number of live queries and change feed consumers that wait at all databases of one host."""
LIVE_QUERY_LONG_POLL_SECONDS = 3.0
"""Longest time that a primary or replica holds the long poll of a live query or change feed consumer.

It is below `PRIMARY_UNRESPONSIVE_SECONDS`, so that the client does not report the actor as unresponsive.
"""
WATCH_CPU_SHARE = 0.25
"""Share of one core that a primary, replica or host spends on rerunning live queries. Above it, updates come later."""
WATCH_CONNECTIONS = 2
"""Number of fast live queries, and of slow ones, that a primary or replica reruns at a time. Read-only tokens get 1."""

# Functions
CALL_BYTES = 64 << 20
"""Maximum pickled size of a function for `call`, together with its arguments."""
CALL_OUTPUT_BYTES = 64 << 10
"""Maximum size of the printed output of one call. Further output is discarded."""
FUNCTION_GROUP_COMMIT_WAIT_SECONDS = 1.0
"""Time that users' finished Python functions (`Database.call`) wait for a slow function in the same group commit.

The slow function is then run again in a transaction of its own.
"""
CALL_PROCESSES = 4
"""Maximum number of processes in which a host runs functions. A dedicated primary has one."""
CALL_IDLE_SECONDS = 60.0
"""Time without a call after which a process that runs functions exits."""

# Change feed
FEED_KEEP_SECONDS = 7 * 24 * 3600.0
"""Default age at which the change feed discards a change."""
FEED_KEEP_BYTES = 1 << 30
"""Default size above which the change feed discards its oldest changes."""
FEED_TABLES = 256
"""Maximum number of tables in one database's change feed."""
MAX_CHANGE_FEED_ROW_BYTES = 256 << 10
"""Maximum size of one row of the change feed's table. A larger change is split over several rows."""
FEED_EXTRA_TRIM_BYTES_PER_WRITE = 2 * MAX_CHANGE_FEED_ROW_BYTES
"""Bytes of old changes that one write may delete from the change feed, in addition to as many as it appends."""
CHANGE_FEED_BYTES_PER_READ = 4 * MAX_CHANGE_FEED_ROW_BYTES
"""Approximate size of the rows that a consumer reads from the change feed in one query."""
CHANGE_FEED_ROWS_PER_READ = 1000
"""Maximum number of rows that a consumer reads from the change feed's table in one query."""

# Vector search
VECTOR_DIMENSIONS = 4096
"""Maximum number of elements in the vectors of a vector index."""
VECTOR_EXACT_ROWS = 10_000
"""Number of vectors from which `create_vector_index` trains an index. A smaller table is searched exactly."""
MIN_VECTOR_DIMENSIONS_FOR_TRAINING = 8
"""Minimum number of elements that vectors need for a trained, compressed index.

Shorter vectors are always searched exactly.
"""
VECTOR_CANDIDATES = 50_000
"""Number of candidates, or of rows that wait for indexing, above which a vector search is exact."""
VECTOR_INDEX_UPDATE_THRESHOLD_ROWS = 256
"""Number of changed rows at which the primary updates a vector index. Until then, searches scan the changed rows."""
VECTOR_BUILD_STEP_ROWS = 4096
"""Maximum number of vectors that one step of an index build adds."""
VECTOR_BUILD_STEP_BYTES = 6 << 20
"""Maximum size of the vectors that one step of an index build adds."""
VECTOR_TRAINING_SAMPLE_ROWS = 25_000
"""Maximum number of vectors in the sample that trains a vector index."""
VECTOR_TRAINING_SAMPLE_BYTES = 48 << 20
"""Maximum size of the sample that a client downloads to train a vector index."""
MAX_VECTOR_INDEX_BUCKETS = 1024
"""Maximum number of buckets in a vector index."""

# Import and export
TRANSFERS = 4
"""Maximum number of exports, and of imports, that one actor runs at a time. More raise `Overloaded`."""
TRANSFER_BYTES = 64 << 30
"""Maximum size of an imported file."""
IMPORT_EXPORT_TIMEOUT_SECONDS = 3600.0
"""Maximum time to apply an import or a restore, or to copy a database for an export."""
TRANSFER_PART_BYTES = 1 << 20
"""Size of the parts in which a client uploads an import or downloads an export."""
MAX_TRANSFER_PARTS_IN_FLIGHT = 4
"""Maximum number of parts of an import or export that a client has in flight."""
TRANSFER_PART_TIMEOUT_SECONDS = 30.0
"""Time that a client waits for the response to one part of an import or export."""
TRANSFER_LONG_POLL_SECONDS = 1.0
"""Time for which a server holds a poll of an import or export that has made no progress."""
TRANSFER_IDLE_SECONDS = 60.0
"""Time without client activity after which an import or export is aborted."""
MAX_TABLE_LOAD_COLUMNS = 2000
"""Maximum number of columns in a table that `Database.load` fills."""
TABLE_LOAD_CHUNK_BYTES = 512 << 10
"""Approximate size of the Arrow data or text that `Database.load` converts at a time."""
MAX_VALUES_PER_TABLE_LOAD_CHUNK = 100_000
"""Maximum number of values that `Database.load` converts at a time, because each becomes a Python object."""
MAX_EXCEL_SHARED_STRINGS_BYTES = 256 << 20
"""Maximum uncompressed size of the shared strings of an Excel workbook, which `Database.load` holds in memory."""
MAX_EXCEL_COMPRESSION_RATIO = 250
"""Maximum compression ratio of a part of an Excel workbook that is larger than 8 MiB."""
RAY_DATA_WRITE_RETRY_SECONDS = 60.0
"""Time for which `write_dataset` retries a step while the database is unavailable."""
STAGED_ROWS_EXPIRY_SECONDS = 48 * 3600.0
"""Time without a write after which the staged rows of an unfinished `write_dataset` call count as abandoned."""

# HTTP
DEFAULT_HTTP_GATEWAY_PORT = 8787
"""Default port of a gateway."""
HTTP_BODY_BYTES = 32 << 20
"""Maximum size of a request body."""
HTTP_ADMIN_BODY_BYTES = 64 << 10
"""Maximum size of a JSON request body that carries no SQL, such as a request to create a token."""
HTTP_HEAD_BYTES = 128 << 10
"""Maximum size of a request's URL and headers together. A larger request gets status 431."""
HTTP_PIPELINED_REQUESTS = 256
"""Maximum number of requests that wait behind another on one HTTP connection. One more closes the connection."""
HTTP_BODY_BYTES_PER_CONTAINER = 24
"""A request body may have one JSON array or object for this much of its size limit."""
HTTP_BODY_SECONDS = 30.0
"""Time that a client has to send a request body."""
HTTP_SENDING_SECONDS = 120.0
"""Time after which the gateway drops a client that has stopped reading its response."""
HTTP_REQUESTS = 20_000
"""Maximum number of requests that run or wait at one gateway. One client may use half. More get status 503."""
HTTP_DATABASE_QUERIES = 256
"""Number of one client's reads, and of its writes, that a gateway sends to a database at a time. Further ones wait."""
HTTP_MEMORY_BYTES = 2 << 30
"""Maximum memory for one gateway's request bodies, results and responses. One client may use half."""
HTTP_TURN_SECONDS = 30.0
"""Time that a step of a request waits for its client's share of the gateway's time or memory."""
HTTP_STRANGERS = 32
"""Maximum number of distinct unknown tokens that wait for validation. Further requests get status 429."""
HTTP_CLIENTS = 10_000
"""Maximum number of clients whose request rates and CPU time a gateway tracks."""
MAX_GATEWAY_CACHED_ROUTERS = 10_000
"""Maximum number of databases whose routers a gateway caches. A router remembers which statements only read."""
HTTP_SHUTDOWN_SECONDS = 30
"""Time that the requests in flight have to finish when a gateway stops."""
GATEWAY_DRAIN_SECONDS = 35.0
"""Time that a caller waits for a gateway to drain. It exceeds the time that the gateway's requests have."""
MAX_GRAPHQL_BODY_BYTES = 64 << 10
"""Maximum size of the body of a GraphQL request."""
GRAPHQL_TOKENS = 2000
"""Maximum number of names, values and punctuation marks in a GraphQL query."""
GRAPHQL_DATASETS = 10
"""Maximum number of datasets that one GraphQL request selects."""
GRAPHQL_GROUPS = 10_000
"""Maximum `limit` of a GraphQL dataset."""
GRAPHQL_RESPONSE_FIELDS = 200_000
"""Maximum number of fields in a GraphQL response."""
HTTP_PAGE = 1000
"""Default page size when listing databases."""
HTTP_PAGE_MOST = 10_000
"""Maximum page size when listing databases."""
HTTP_TRANSFERS = 64
"""Maximum number of imports and exports at one gateway, with the files that await download. One client may use half."""
HTTP_CLIENT_EXPORTS = 1
"""Number of one client's exports that a gateway runs at a time. The others wait."""
HTTP_SPOOL_BYTES = 20 << 30
"""Disk space for one gateway's import and export files. A client that uses half can start no new transfer."""
HTTP_UPLOAD_BYTES = 5 << 30
"""Maximum size of a file imported on D1's routes."""
HTTP_POLL_SECONDS = 60.0
"""Time without a poll after which the gateway aborts an unfinished export."""
HTTP_FILE_SECONDS = 3600.0
"""Time that an upload may take, and that the gateway keeps an unused import or export file."""
HTTP_STREAMS = 2048
"""Maximum number of event streams, and of long polls by URL, at one gateway. One client may use half."""
HTTP_KEEPALIVE_SECONDS = 620  # Google's load balancers keep theirs for 600 s
"""Time after which a gateway closes an idle connection. A load balancer must close its own earlier."""
HTTP_HEARTBEAT_SECONDS = 15.0
"""Time without an event after which the gateway sends a comment, so that proxies keep the stream open."""
HRANA_BODY_BYTES = 128 << 20
"""Maximum size of a request to a database's URL, as encoded. A `read` token has the limit of other request bodies."""
HRANA_RESPONSE_BYTES = 64 << 20
"""Size of a pipeline's results above which its remaining statements do not run."""
HRANA_RESULT_VALUES = 4_000_000
"""Maximum number of values in the results of one query by URL. A cursor or `stream()` has no such limit."""
HRANA_STEPS = 20_000
"""Maximum number of requests in a pipeline, and of statements in a libSQL driver's batch or script."""
HRANA_STREAMS = 4096
"""Maximum number of libSQL connections at one gateway. One client may use half, and then loses its oldest idle one."""
HRANA_IDLE_SECONDS = 900.0
"""Time without a request after which a libSQL connection expires."""
HRANA_STORED_STATEMENTS = 256
"""Maximum number of SQL texts that a libSQL connection stores on the gateway."""
HRANA_STORED_CHARACTERS = 250_000
"""Maximum total length of those texts."""
URL_CLIENT_QUERIES = 64
"""Number of reads, and of writes, that a Python client sends to a database's URL at a time. Further ones wait."""
URL_HTTP_QUERIES = 128
"""Number of queries that a Python client sends to a gateway at a time over HTTP, not counting slow ones."""
URL_TURN_SECONDS = 0.25
"""Time after which a query over HTTP counts as slow, and no longer holds up the client's other queries."""
KNOWN_DATABASES = 10_000
"""Number of databases that a process remembers, so that a new DB-API connection to one of them costs no request."""
DEFAULT_MIGRATION_PROCESSES = 4
"""Default number of processes that run Django's or Alembic's migrations for many databases."""
MIGRATION_STATEMENT_SECONDS = 600.0
"""Timeout of one statement in a Django or Alembic migration, unless the connection has a longer one."""
BOOKMARK_COOKIES = 16
"""Number of databases for which Django gives a browser a bookmark's cookie. Beyond that, the user reads the primary."""
URL_KEEPALIVE_SECONDS = 4.0
"""Time for which a Python client reuses an idle HTTP connection. A plain uvicorn closes it after 5 s."""
URL_SILENCE_SECONDS = 3.0
"""Time without any data on its WebSocket after which a Python client repeats its queries on a new connection."""
URL_DEAD_PEER_SECONDS = 9
"""The same for a script or a statement of a transaction, which may then fail, and for an unacknowledged packet."""
URL_HTTP_FALLBACK_SECONDS = 60.0
"""Time for which a Python client uses HTTP after a gateway or proxy has refused a WebSocket."""
URL_WEBSOCKET_TOKENS = 32
"""Number of tokens for which one event loop of a Python client keeps a WebSocket. Further tokens use HTTP."""
WEBSOCKET_LIFETIME_SECONDS = 15.0
"""Time after which a Python client replaces a WebSocket. Some load balancers end each one after 30 s."""
WEBSOCKET_HEARTBEAT_SECONDS = 0.5
"""Interval at which a gateway sends a frame on a WebSocket that has queries in flight."""
WEBSOCKET_FRAME_BYTES = 64 << 10
"""Maximum size of a client's frame on a WebSocket. The Python client sends a larger query in parts."""
WEBSOCKET_UNASKED_BYTES = 256 << 10
"""How much of a query in parts a client sends before the gateway has reserved its memory."""
WEBSOCKET_FRAME_QUERIES = 64
"""Maximum number of queries in a client's frame."""
WEBSOCKET_BURST_READS = 16
"""Number of waiting reads that are sent at once. With whole bursts, a client and its gateway would take turns."""
WEBSOCKET_MEMORY_BYTES = 256 << 20
"""Maximum memory for one gateway's WebSockets and their undecoded queries. One client may use half."""
D1_SQL_BYTES = 100_000
"""Maximum length of one statement on D1's routes."""
D1_RESULT_BYTES = 32 << 20
"""Maximum size of the results of one request on D1's routes."""
D1_VALUE_BYTES = 2_000_000
"""Maximum size of one bound value on D1's routes."""
D1_REQUEST_SECONDS = 30.0
"""Maximum duration of one query or batch on D1's routes."""
TOKENS = 250_000
"""Maximum number of API tokens."""
DERIVED_TOKENS = 20
"""Maximum number of tokens that are derived from one database's token."""
TOKENS_PER_PAGE = 2000
"""Maximum number of tokens in one page of a list."""
TOKEN_DAYS = 2_000_000
"""Maximum lifetime of a token that expires, in days, so that the year of its expiry has four digits."""
TOKENS_SECONDS = 2.0
"""Time within which a gateway learns of a new or revoked token."""
ACCESS_RECHECK_SECONDS = 1.0
"""Interval at which a gateway checks the access of a long request again, before the request's next step."""

# Routing
ROUTING_LATENCY_TIE_MS = 5.0
"""Difference between round-trip times below which routing treats two replicas as equally near."""
ROUND_TRIP_SAMPLES_PER_PEER = 8
"""Number of recent round trips whose minimum is a peer's latency.

They are at most `PEER_UNRESPONSIVE_SECONDS` apart.
"""
ROUTING_LAG_MS = 5000.0
"""Replication lag above which a replica receives no queries."""

# Files
SEGMENT_BYTES = 64 << 20
"""Largest step in which a follower preallocates its journal."""
FIRST_SEGMENT_BYTES = 8 << 20
"""First step in which a follower preallocates its journal. Each further step is twice as large."""
QUARANTINE_BYTES = 1 << 30
"""Maximum size of the corrupt journal files that a follower keeps for inspection."""
QUARANTINE_FILES = 256
"""Maximum number of the corrupt journal files that a follower keeps for inspection."""
JOURNAL_ZERO_FILL_AHEAD_BYTES = 256 << 10
"""Number of zero bytes that a follower writes ahead of its journal's end.

An fsync after overwriting existing blocks takes half as long as an fsync after filling new blocks.
"""
FOLLOWER_REJOIN_DELAY_SECONDS = 5.0
"""Time for which a follower must report that it lacks a database's log before the primary makes it rejoin."""
FOLLOWER_GONE_SECONDS = 600.0
"""Time after which an unresponsive follower is replaced, if another follower is available."""
UNUSED_COPY_SECONDS = 3 * 24 * 3600.0
"""Time after which a node deletes a cached database file that has not been used."""
IDLE_LOG_MEMBERSHIP_CHECK_SECONDS = 600.0
"""Time without writes to a database's log after which a follower asks the registry whether it is still a member."""
DATABASES_PER_MEMBERSHIP_CHECK = 16
"""Maximum number of databases about which a follower asks in one request whether it is still a member."""
FOLLOWER_REPLACEMENT_TIMEOUT_SECONDS = 600.0
"""Time that a request to replace a follower waits for the new follower to catch up."""
MEMBERSHIP_LOOKUP_DELAY_SECONDS = 2.0
"""Time without votes from a quorum after which a starting primary looks up the database's current members."""
JOURNAL_SEGMENTS_INDEXED_IN_MEMORY = 3
"""Number of its newest journal files whose chunks a follower indexes fully. For older files it keeps only offsets."""
JOURNAL_CLEANUP_INTERVAL_SECONDS = 1.0
"""Minimum interval at which a follower looks for journal files that it can delete."""
JOURNAL_SPACE_CHECK_SECONDS = 1.0
"""Interval at which a follower with a full disk checks for free space."""
DISK_FULL_RETRY_SECONDS = 1.0
"""Time after which a primary or replica retries a write that failed because its disk was full."""
WAL_CHECKPOINT_BYTES = 4 << 20
"""Size of the write-ahead log above which a checkpoint is due."""
CHECKPOINT_WAIT_SECONDS = 0.05
"""Time that a replica's checkpoint waits for readers that need the WAL. No entry becomes visible meanwhile."""
MAX_REPLICA_WAL_BYTES = 4 << 30
"""Size of a replica's WAL at which it rebuilds its database file, because readers keep the WAL from restarting."""
WAL_PAUSE_BYTES = 64 << 20
"""Size of the primary's write-ahead log above which writes pause for a checkpoint."""
WAL_SNAPSHOT_BYTES = 1 << 30
"""Size that the write-ahead log may reach during an export, fork or verification before that operation is aborted."""
DAMAGED_AGAIN_SECONDS = 3600.0
"""If a rebuilt database file is corrupt again within this time, raylite reports it instead of rebuilding it."""
DIRECTORY_LOCK_WAIT_SECONDS = 10.0
"""Time that a process waits for its predecessor to release the lock on a directory."""

# Django's regular expressions
PATTERN_SECONDS = 0.5
"""Time that one of Django's regular expressions may spend on one value."""
MAX_REGEX_CHARACTERS = 1000
"""Maximum length of one of Django's regular expressions."""
MAX_REGEX_NESTING_DEPTH = 4
"""Maximum nesting of groups with repeat counts in a regular expression from Django. Compiling one has no time limit."""

# Cold storage
COLD_SEGMENT_BYTES = 16 << 20
"""Amount of committed log data that triggers an upload to cold storage."""
COLD_SEGMENT_SECONDS = 10.0
"""Default time after which a committed write is uploaded to cold storage. The setting `upload_seconds` changes it."""
MAX_CONCURRENT_UPLOADS = 16
"""Number of databases of one host that upload their logs at a time. Each holds one segment in memory."""
MAX_UPLOAD_ATTEMPTS_WITH_LOG_GAP = 3
"""Number of consecutive uploads to cold storage that may find part of the log missing.

The archive then restarts from a snapshot of the live database.
"""
UPLOAD_BACKLOG_RECOUNT_SECONDS = 1.0
"""Interval at which a primary recounts the log data that awaits upload."""
COLD_COMPRESSION_BLOCK_BYTES = 256 << 10
"""Total size of the log chunks that are compressed as one block of a log segment in cold storage.

A block can always hold one chunk.
"""
COLD_SNAPSHOT_CHUNK_BYTES = 4 << 20
"""Total size of the database pages of a snapshot that are stored as one object in cold storage."""
COLD_WAITING_BYTES = 1 << 30
"""Upload backlog above which a database refuses writes with `Overloaded`."""
MIN_LOG_BYTES_BEFORE_SNAPSHOT = 16 << 20
"""Minimum size that the log must reach since the last snapshot before its size triggers a new snapshot.

The minimum applies however small the database is.
"""
MIN_LOG_ENTRIES_BEFORE_SNAPSHOT = 2048
"""Minimum number of log entries since the last snapshot before their number triggers a new snapshot.

They must also outnumber the database's pages, because an entry takes at least as long to restore as a page.
"""
UPLOAD_INTERVALS_BETWEEN_SNAPSHOTS = 360
"""Minimum time between snapshots that the number of entries triggers, so that they add little to the uploads' cost."""
UPLOADS_BEFORE_MERGE = 32
"""Number of small log segments in cold storage that triggers a merge."""
MERGED_SEGMENT_BYTES = 4 << 20
"""Maximum stored size of the log segments that are merged into one."""
MERGED_SEGMENT_ENTRIES = 4096
"""Maximum number of log entries in a merged segment. Every reader downloads the index of them all."""
FOREIGN_UPLOAD_CHECK_SECONDS = 600.0
"""Longest time for which a primary uploads without looking for the log segments of a cloned system."""
MAX_COLD_OBJECT_BYTES = 256 << 20
"""Maximum size of an object that is read from cold storage into memory."""
OBJECT_STORE_TIMEOUT_SECONDS = 60.0
"""Timeout of one call to the object store, including the store client's own retries."""
OBJECT_PUT_CONFLICT_MAX_ATTEMPTS = 5
"""Maximum number of attempts of an object store PUT that conflicts with a concurrent request (HTTP 409)."""
OBJECT_PUT_CONFLICT_RETRY_SECONDS = 0.1
"""Longest pause before the first retry of an object store PUT that had a conflict.

It doubles for each further retry.
"""
DOWNLOAD_STALL_SECONDS = 8.0
"""Time without any data from cold storage after which a database that is being downloaded tries another node."""
MAX_HUNG_OBJECT_STORE_CALLS = 16
"""Maximum number of object store calls that have timed out but not returned. At this number, new calls are refused."""
COLD_READ_AHEAD_BYTES = 32 << 20
"""Size of the objects that a restore or a copy downloads before it needs them."""
MAX_CONCURRENT_COLD_REQUESTS = 32
"""Maximum number of requests that one restore or copy has in flight, however small the objects are."""
BACKUP_CONCURRENT_DATABASES = 8
"""Number of databases that a backup, a restore or a copy of cold storage works on at a time."""
COLD_STORAGE_FIRST_RETRY_SECONDS = 1.0
"""Pause before the first retry of failed work on cold storage."""
COLD_STORAGE_MAX_RETRY_SECONDS = 60.0
"""Longest pause between retries of failed work on cold storage."""
COLD_CATCH_UP_FINAL_ROUND_SECONDS = 5.0
"""If a round of catching up from cold storage takes less time than this, the rest of the log comes from replication."""
DATABASE_COPY_BYTES = 4 << 20
"""Size up to which a new hosted replica gets its database from the primary, instead of cold storage."""
ARCHIVED_LOG_VALIDATION_WAIT_SECONDS = 5.0
"""Time that a starting replica waits for the primary to validate the log entries it loaded from cold storage."""
VIRTUAL_TABLE_CHECK_SECONDS = 10.0
"""Time that a verification may spend on virtual tables. Above 10 MB, it grows in proportion to the database."""
DRILL_SECONDS = 86_400.0
"""Approximate interval between automatic test restores of an awake database."""
MIN_BYTES_TO_REWIND_LIVE_COPY = 32 << 20
"""Size of a database from which a past state is built from a copy of the live file, instead of being downloaded."""
LOG_COMPACTION_DELAY_SECONDS = 15.0
"""Minimum time for which followers keep log entries after the upload to cold storage, since new replicas need them.

The entries are kept for at most twice this time. All logs share a journal, so the time bounds its size under load.
"""
COLD_SNAPSHOT_TIMEOUT_SECONDS = 6 * 3600.0
"""Time after which an unfinished snapshot or fork is abandoned."""
UNREFERENCED_OBJECT_GRACE_SECONDS = 24 * 3600.0
"""Time for which an unreferenced object stays in cold storage, because its manifest may be about to be written."""
COLD_RETENTION_SECONDS = 30 * 24 * 3600.0
"""Default retention of history for time travel. `raylite up --retention` changes it."""
MAX_FOLLOWER_CLOCK_SKEW_SECONDS = 1.0
"""Maximum difference between a primary's clock and the clocks of most of its followers.

Beyond it, the primary takes the timestamps of its log entries from the followers' clocks.
"""
EPOCHS_SKIPPED_ON_COLD_RECOVERY = 1 << 16
"""Number of epochs that a database skips when it is rebuilt from cold storage alone.

The lost log may have used them.
"""
UNUSED_FORK_FILE_EXPIRY_SECONDS = 600.0
"""Time after which a database file that was cloned for a fork is deleted, unless the fork's primary has opened it."""
RECOVERY_TIMEOUT_SECONDS = 3600.0
"""Time that a recovery from cold storage waits for the catalogue, and for the recovery point of each database."""
MAX_OBJECT_STORE_CLOCK_SKEW_SECONDS = 3600.0
"""Maximum difference between the object store's clock and the local one. Beyond it, nothing is deleted."""
COLD_TEMP_FILE_EXPIRY_SECONDS = 3600.0
"""Age at which an unfinished temporary file of cold storage counts as abandoned."""
COLD_FLUSH_TIMEOUT_SECONDS = 60.0
"""Time that a caller waits for a database to upload all its committed entries to cold storage."""
COLD_SNAPSHOT_CHECK_SECONDS = 60.0
"""Minimum interval at which a primary checks whether a snapshot is due."""
COLD_RETENTION_CHECK_SECONDS = 86_400.0
"""Interval at which a primary deletes expired history from cold storage."""
COLD_MAINTENANCE_SECONDS = 3600.0
"""Longest time until an archive is inspected after an upload, or a failed snapshot, repair or deletion is retried."""
COLD_CACHE_BYTES = 10 << 30
"""Maximum size of a node's cache of past database states."""

# Monitoring and cancellation
MAX_KEPT_CANCELLED_QUERY_IDS = 16_384
"""Number of cancelled query ids that a process remembers, in case a query arrives after its cancellation."""
LONG_QUERY_SECONDS = 1.0
"""Run time after which a query is cancelled if its Python caller was interrupted or its HTTP client disconnected."""
MAX_STATEMENTS_IN_STATS = 1000
"""Maximum number of distinct statements that `usage` and `raylite insights` report for one database."""
USAGE_DAYS = 31
"""Number of days for which usage is kept, besides the current day."""
USAGE_COLLECTION_SECONDS = 60.0
"""Interval at which usage is stored. A process that crashes loses its usage since then."""
USAGE_READ_SECONDS = 45.0
"""Timeout of a request for usage."""
USAGE_STATEMENTS_PER_HOUR = 50
"""Number of statements that are kept for each database, hour, region and role. The most time-consuming ones stay."""
USAGE_HOUR_ROWS = 1_000_000
"""Number of hourly usage rows in a system above which the oldest hours are merged into days."""
USAGE_STATEMENT_ROWS = 200_000
"""Number of hourly statement rows in a system above which the cheapest ones are deleted."""
UNSTORED_USAGE_SAMPLES = 10_000
"""Number of usage samples that a process buffers while they cannot be stored. A sample covers one database and hour."""
MAX_SQL_CHARACTERS_IN_STATS = 1000
"""Length to which the SQL in query statistics is shortened."""
MIN_OBJECT_STORE_BYTES = 80_000_000
"""Smallest object store of a Ray node that raylite starts. Ray refuses less than 75 MiB."""
METRICS_SECONDS = 5.0
"""Interval at which actors report metrics and log changes of state."""
LOG_BYTES = 16 << 20
"""Size at which a node's log file is rotated. One older file is kept."""
ACTOR_LOG_BYTES = 4 << 20
"""Size at which an actor's log in Ray's dashboard is cut to its newest lines."""
LOG_SUMMARY_SECONDS = 60.0
"""Interval at which an actor that had work logs a summary of it."""
SLOW_QUERY_SECONDS = 1.0
"""Time from arrival to response above which an actor logs a query."""
SLOW_QUERIES_PER_SUMMARY = 10
"""Number of slow queries that an actor logs between two summaries. It only counts the others."""

# Connections
MAX_FRAME_BYTES = (1 << 20) + MAX_LOG_CHUNK_BYTES + MAX_APPEND_MESSAGE_BYTES + MAX_RESULT_BYTES_SETTING
"""Maximum size of one frame on a connection between processes."""
MAX_HANDSHAKE_FRAME_BYTES = 4096
"""Maximum size of a frame before both sides of a connection are authenticated."""
HANDSHAKE_TIMEOUT_SECONDS = 5.0
"""Time that a new connection has to complete its handshake."""
MAX_PENDING_HANDSHAKES = 128
"""Maximum number of a server's connections that are still in the handshake. One more closes the oldest."""
MAX_REQUESTS_PER_CONNECTION = 8192
"""Maximum number of requests in flight in one direction of a connection."""
CONNECTION_QUERIES = 7168
"""Maximum number of queries that one client process or gateway has in flight at a primary or replica. More raise
`Overloaded`, except the later statements of an open transaction."""
SOCKET_WRITE_BUFFER_BYTES = 1 << 20
"""Size of a connection's write buffer above which `drain` waits and responses are held back."""
MAX_UNSENT_BYTES_PER_CONNECTION = MAX_FRAME_BYTES
"""Size of a connection's unsent data above which it accepts no new request."""
CONNECTION_CLOSE_TIMEOUT_SECONDS = 1.0
"""Time that a closed connection has to send the data in its buffer."""
ACTOR_LOOKUP_RETRY_SECONDS = 0.1
"""Shortest interval at which a lookup of an actor is repeated. Earlier attempts stay in flight."""
SPARE_WORKER_REQUEST_INTERVAL_SECONDS = 1.0
"""Minimum interval at which the actors of a node ask Ray for a spare worker process."""
PRIMARY_OPEN_WAIT_SECONDS = 1.0
"""Time that a query waits for a starting primary to open its database."""
TCP_TIMEOUT_SECONDS = 30
"""Time without a TCP acknowledgement from the other machine after which a connection is closed."""
CONNECT_TIMEOUT_SECONDS = 3.0
"""Time to find an actor's network address, or to connect to it."""
ACTOR_CALL_TIMEOUT_SECONDS = 10.0
"""Default timeout of a control call to an actor."""
ACTOR_STATUS_TIMEOUT_SECONDS = 5.0
"""Time that an actor has to report its status or metrics."""
BOOTSTRAP_WAIT_SECONDS = 300.0
"""Time that a process waits while another process bootstraps the system."""
ACTOR_START_TIMEOUT_SECONDS = 60.0
"""Time that a new Ray actor has to start and respond."""
PROCESS_START_TIMEOUT_SECONDS = 300.0
"""Time that a Ray node, or an actor's process, has to start on a busy machine."""
CATALOGUE_ROWS_PER_QUERY = 10_000
"""Number of databases that the registry reads from its catalogue in one query."""
ROUTE_LONG_POLL_SECONDS = 20.0
"""Longest wait of a client's long poll for route changes."""

# Hibernation
HIBERNATE_SECONDS = 3600.0
"""Default idle time after which a database hibernates. `raylite up --hibernate` changes it."""
HIBERNATED_LOG_AUDIT_PAUSE_SECONDS = 60.0
"""Pause between two passes of the registry's audit, which checks that followers hold the hibernating databases."""
HIBERNATED_LOGS_PER_AUDIT_REQUEST = 10_000
"""Maximum number of hibernating databases whose logs the registry checks with one request to a follower."""
MIN_AWAKE_BEFORE_HIBERNATE_SECONDS = 5.0
"""Minimum time for which a database stays awake after a wake."""
REHIBERNATE_AFTER_REPAIR_SECONDS = 60.0
"""Time for which the registry tries to hibernate a database again after it has woken the database for a repair."""
MAX_DBS_WOKEN_FOR_REPAIR_PER_NODE = 4
"""Maximum number of databases per node whose followers the registry repairs or moves at a time."""
PRIMARY_QUIESCE_TIMEOUT_SECONDS = 30.0
"""Time that a quiescing primary has to commit and upload its last writes. Otherwise it resumes serving."""
LAST_UPLOAD_SECONDS = 30.0
"""Time that a deletion waits for the upload of the last writes, which `raylite undelete` needs."""
ERASE_WAIT_SECONDS = 30.0
"""Time that an erasure's caller waits for the nodes and cold storage. The erasure then continues in the background."""
RESTART_AFTER_QUIESCE_SECONDS = 30.0
"""Time after which a primary that has quiesced and released its lease restarts, unless it has been stopped."""

# Ray's head node
HEAD_RECONNECT_SECONDS = 86_400
"""Time for which the Ray nodes that raylite starts, and the programs that it connects, outlive Ray's head node."""
SILENT_NODE_SECONDS = 120.0
"""Time after which raylite tells Ray that a node is dead, if neither a quorum nor the head has reached it."""
REFUSING_NODE_SECONDS = 5.0
"""The same for a node whose machine refuses connections to its raylet."""
RAY_HEAD_SLOW_THRESHOLD_SECONDS = 0.5
"""Time that a request to Ray's head node may wait before the process probes the head.

The head counts as slow if the probe also waits this long.
"""
RAY_HEAD_DOWN_THRESHOLD_SECONDS = 10.0
"""Time without a response to a probe after which new requests to Ray's head node fail at once, until it responds."""
MAX_RESTART_HISTORY_ENTRIES = 100
"""Maximum number of actor restarts that the cluster remembers for `raylite status`."""
RESTART_HISTORY_RETENTION_SECONDS = 86_400.0
"""Age after which `raylite status` no longer shows a restart."""

# Supervision
MAX_UNRESPONSIVE_PRIMARIES_PER_REPORT = 1000
"""Maximum number of databases in one of a follower's reports to the registry about unresponsive primaries."""
DROP_LOG_REQUEST_RESEND_SECONDS = 30.0
"""Delay after a database's deletion before its followers are told again to drop its log.

By then, none of the database's actors can still be starting.
"""
NODE_DISK_SCAN_TIMEOUT_SECONDS = 20.0
"""Time that a node has to report what is on its disk. Otherwise it counts as absent."""
REGISTRY_RESPONSE_WAIT_SECONDS = 1.0
"""Time that a call waits for the registry actor's response before the caller checks whether the registry is alive."""
LIVENESS_CHECK_TIMEOUT_SECONDS = 2.0
"""Time that an actor has to respond to a liveness check. A registry that does not, and holds no lease, may be hung."""
EXTRA_FOLLOWER_START_DELAY_SECONDS = 60.0
"""Time with fewer than five followers on live nodes after which spare followers are started."""
MAX_DATABASES_RECONCILED_AT_ONCE = 16
"""Maximum number of databases that the registry reconciles in the background, or recovers, at a time."""
REGISTRY_MAINTENANCE_INTERVAL_SECONDS = 3.0
"""Interval at which the registry looks for new Ray nodes, and verifies that the routing actor has the routing table."""
HEALTH_POLL_SECONDS = 2.0
"""Approximate interval at which the routing actor polls each process that runs databases."""
CONCURRENT_HEALTH_POLLS = 16
"""Number of dedicated processes that the routing actor polls at a time. Each poll may need a lookup at Ray's head."""
MAX_COMMIT_HISTORY_SAMPLES = 32
"""Maximum number of a primary's bookmarks that the routing actor keeps to estimate the lag of replicas."""

# Draining
NODE_DRAIN_POLL_INTERVAL_SECONDS = 1.0
"""Interval at which the registry checks for Ray's drain notices, and for the progress of a drain."""
DRAINED_NODE_RECHECK_SECONDS = 10.0
"""Interval at which the registry verifies that the drained nodes still run none of raylite's actors."""
DRAIN_TRANSACTION_SECONDS = 10.0
"""Time that open transactions and cursors have to finish before their primary leaves a draining node."""
NODE_DRAIN_DB_COPY_TIMEOUT_SECONDS = 3600.0
"""Time that the drain of a Ray node waits for a database to be downloaded to the node to which its primary moves."""
LONG_OPERATION_SECONDS = 24 * 3600.0
"""Maximum duration of a move, restore, fork or verification that keeps advancing."""
STALLED_MOVE_SECONDS = 120.0
"""Time for which `move` and `set_durability` wait while every attempt fails. The registry keeps trying afterwards."""
PROGRESS_POLL_SECONDS = 0.5
"""Interval at which a client asks for the progress of a long operation."""
DRAIN_WAIT_SECONDS = 600.0
"""Default time that `raylite drain` waits. The drain continues afterwards."""

DEFAULT_MULTI_DATABASE_CONCURRENCY = 16
"""Default number of databases that an operation on many databases, such as `query_all`, works on at a time.

The number is high enough to hide round trips, and low enough to leave capacity for other clients.
"""
MAX_MULTI_DATABASE_CONCURRENCY = 256
"""Maximum number of databases that an operation on many databases, such as `query_all`, works on at a time.

Each of these databases must be running, so the number is below a shared host's capacity.
"""

assert LEASE_CLOCK_DRIFT_SECONDS < MIN_LEADER_LEASE_SECONDS / 2
assert LEADER_HEARTBEAT_INTERVAL_SECONDS * 4 < MIN_LEADER_LEASE_SECONDS
assert MAX_LOG_CHUNK_BYTES <= MAX_APPEND_MESSAGE_BYTES <= MAX_INFLIGHT_BYTES_PER_PEER <= IN_MEMORY_LOG_BYTES
assert FOLLOWER_LOG_BYTES_PER_READ >= MAX_LOG_CHUNK_BYTES
assert BOOKMARK_WAIT_SECONDS < CONFIRM_SECONDS
assert WAL_CHECKPOINT_BYTES < WAL_PAUSE_BYTES < WAL_SNAPSHOT_BYTES
assert MAX_UNCOMMITTED_LOG_CHUNKS < MAX_REQUESTS_PER_CONNECTION
assert WATCHERS + 2 * WAITING_QUERIES < CONNECTION_QUERIES < MAX_REQUESTS_PER_CONNECTION
assert SOCKET_WRITE_BUFFER_BYTES <= MAX_INFLIGHT_BYTES_PER_PEER <= MAX_UNSENT_BYTES_PER_CONNECTION
assert COLD_COMPRESSION_BLOCK_BYTES + MAX_LOG_CHUNK_BYTES < COLD_SEGMENT_BYTES < COLD_WAITING_BYTES
assert COLD_SNAPSHOT_TIMEOUT_SECONDS * 2 < UNREFERENCED_OBJECT_GRACE_SECONDS <= COLD_RETENTION_SECONDS
