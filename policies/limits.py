"""Every limit in one place. A name ends in its unit.

The docstrings of the limits that users meet are published in docs/reference/limits.md.
"""

from __future__ import annotations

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
FILE_RESULT_STATEMENTS = 1000
"""Number of statements that `raylite execute --file` reports. Later ones are reported only if they return columns."""
BATCH_STATEMENTS = 10_000
"""Maximum number of statements in a batch."""
MANY_ROWS = 100_000
"""Maximum number of parameter rows in one `run_many` call."""
RESULT_BYTES = 256 << 20
"""The largest value of the `result_bytes` setting. A frame must hold a result of this size."""
STUCK_SECONDS = 5.0
"""Time that a timed-out statement has to stop. If it keeps running, raylite restarts the actor."""
LAST_WORDS_SECONDS = 0.1
"""Time to send errors to the callers of a stuck statement before the process exits."""
DATABASE_BYTES = 256 << 30
"""Maximum size of a database."""
BUSY_SECONDS = 1.0
"""A statement waits this long for a lock of its file that another connection holds."""
NAME_CHARACTERS = 64
"""Maximum length of a database name."""

# Relay
FOLLOWERS = 5
"""Number of durability followers per database. A majority of them is a quorum."""
FOLLOWER_NODES = 64
"""Maximum number of nodes that run a durability follower."""
CHUNK_BYTES = 1 << 20
APPEND_BYTES = 1 << 20
"""Pieces that travel in one append message; one piece always may."""
PEER_INFLIGHT_BYTES = 8 << 20
REPLICA_AHEAD_CHUNKS = 64
"""A replica gets pieces together with their confirmation, unless more than so many wait for it."""
WINDOW_BYTES = 32 << 20
"""Recent pieces that a leader keeps in memory for peers that are behind."""
UNCOMMITTED_ENTRIES = 4096
READ_BYTES = 4 << 20
LEASE_SECONDS = 2.0
"""The shortest lease that an operator can set. Heartbeats and failure detection are sized for it."""
LEASE_DRIFT_SECONDS = 0.2
HEARTBEAT_SECONDS = 0.3
TICK_SECONDS = 0.1
"""Interval at which a primary checks its heartbeats and deadlines."""
QUORUM_LOOK_SECONDS = LEASE_SECONDS / 8
"""A primary that has seen enough followers answer believes it for so long."""
PEER_SILENCE_SECONDS = 1.5
"""A follower that has not answered for this long does not count as answering."""
LOG_READ_SECONDS = 2.0
"""A follower that has not answered within this time what its log holds is passed over for another one."""
RETRY_SECONDS = 0.3
RESTART_WAIT_SECONDS = 10.0
"""After followers restart, the time that a database waits for its missing followers before it opens."""
RESTART_GRACE_SECONDS = 1.0
"""The shortest such wait. It lets members that are up, but far away, answer."""
EVIDENCE_SECONDS = 3.0
"""The time that such a takeover has to look for confirmed entries in cold storage and in local copies."""
SKIPPED_EPOCHS_LEAST = 256
SKIPPED_EPOCHS_MOST = 1280
"""The fewest and most epochs that it skips if it stops waiting. The absent members may have seen those epochs."""
REMEMBERED_POSITIONS = 65_536
"""Entries of which a copy remembers the digest, to judge bookmarks exactly."""
REMEMBERED_EPOCHS = 1000
"""Reigns of which a log tells where they began, to judge older ones."""

# Queries
ANSWER_GRACE_SECONDS = 0.5
"""Whoever should have answered by a deadline is given up this much later, so that its own error comes first."""
THREAD_GRACE_SECONDS = 5.0
"""A thread waits this much longer than a query may take for the event loop that runs it."""
CONFIRM_SECONDS = 5.0
"""Time that a write waits for a quorum that makes no progress. The write then raises `OutcomeUnknown`."""
BOOKMARK_WAIT_SECONDS = 1.0
"""Time that a replica has to catch up with a session's bookmark. The query then goes to the primary."""
WAITING_QUERIES = 1024
"""Maximum number of writes queued at one primary, or of queries queued in one session. Half as many reads can queue
at a primary or replica. More raise `Overloaded`."""
REMEMBERED_KEYS = 16_384
"""Number of recent writes whose idempotency keys a primary keeps, so that it applies a retry only once."""
REMEMBERED_KEY_BYTES = 8 << 20
"""Maximum total size of the results that are stored with those idempotency keys."""
OUTCOME_BYTES = 16 << 10
"""Maximum size of a write's returned rows that a retry can resend. Larger rows raise `OutcomeNotKept`."""
READ_ATTEMPTS = 2
"""Copies that have a read which they do not answer: one that hangs them must not be handed to all."""
GATHERING_SECONDS = 0.008
"""Longest time that a write waits for others to join its group commit, while earlier entries wait for a quorum."""
GROUP_COMMIT_QUERIES = 64
"""Maximum number of queries in a group commit."""
GROUP_COMMIT_BYTES = 16 << 20
"""Maximum total size of the results of a group commit."""
SLOW_SECONDS = 0.05
"""Run time after which a query leaves the event loop, the express read connection or a group commit, and restarts."""
HANDOFF_SECONDS = 0.003
"""Time that the event loop blocks for a worker thread before it handles other events."""
READ_CONNECTIONS = 4
"""Number of slow reads that a primary or replica runs at a time. One more connection is reserved for fast reads."""
ISOLATED_READERS = 2
"""Number of child processes in which a primary or replica runs the queries of read-only tokens."""
CLOSE_DATABASE_SECONDS = 30.0
"""Time that the threads of a closing database have to stop."""
NEAR_SECONDS = 2.0
"""A replica that has not said for so long that it lives is read by no other process of its node;"""
NEAR_CONNECTIONS = 32
"""A process keeps so many connections to a copy that no thread uses."""
NEAR_QUERY_SECONDS = 0.01
"""who ends a query that takes longer than this, and asks the replica."""
QUICK_READ_MS = 1.0
"""What took SQLite less than this before a program reads by itself, or a thread waits for without an event loop."""
BLOCKING_SECONDS = 1.0
"""A thread that asks a copy by itself waits so long for a read; then others are asked, too."""
BLOCKING_CONNECTIONS = 32
"""that a process keeps to one actor for such threads between their queries."""
READ_ATTEMPT_SECONDS = 5.0
"""Time without a response after which the client also sends a read to another replica or the primary."""
ROUTING_SECONDS = 1.0
"""The routing actor has this long to say who serves a database; then a router that must know asks the registry."""
MISSED_SECONDS = 2 * LEASE_SECONDS
"""A primary that nobody answers for this long is reported to the registry."""
REMEMBERED_TEXTS = 4096
REMEMBERED_TEXT_CHARACTERS = 10_000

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
CURSOR_RETRY_SECONDS = 5.0
"""Time for which a client tries to reach the actor that holds its cursor. It then raises `CursorLost`."""
MANY_CHUNK_BYTES = 16 << 20
"""Approximate size of the chunks in which `executemany` sends its parameters."""
MANY_CHUNK_SECONDS = 0.25
"""Time after which `executemany` sends the parameters that a slow iterator has produced."""

# Live queries
WATCHERS = 4096
"""Maximum number of live queries and change feed consumers that wait at one primary or replica."""
HOST_WATCHERS = 32_768
"""Maximum number of live queries and change feed consumers that wait at all databases of one host."""
WATCH_POLL_SECONDS = 3.0
"""Longest wait of one long poll. It is below MISSED_SECONDS, so a waiting copy is not taken for a hung one."""
WATCH_CPU_SHARE = 0.25
"""Share of one core that a primary, replica or host spends on rerunning live queries. Above it, updates come later."""
WATCH_CONNECTIONS = 2
"""Number of fast live queries, and of slow ones, that a primary or replica reruns at a time. Read-only tokens get 1."""

# Functions
CALL_BYTES = 64 << 20
"""Maximum pickled size of a function for `call`, together with its arguments."""
CALL_OUTPUT_BYTES = 64 << 10
"""Maximum size of the printed output of one call. Further output is discarded."""
CALL_SHARE_SECONDS = 1.0
"""Time for which finished calls wait for a slow call in their group commit. The slow call then restarts alone."""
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
FEED_RECORD_BYTES = 256 << 10
FEED_TRIM_BYTES = 2 * FEED_RECORD_BYTES
FEED_PAGE_BYTES = 4 * FEED_RECORD_BYTES
FEED_PAGE_ROWS = 1000

# Vector search
VECTOR_DIMENSIONS = 4096
"""Maximum number of elements in the vectors of a vector index."""
VECTOR_EXACT_ROWS = 10_000
"""Number of vectors from which `create_vector_index` trains an index. A smaller table is searched exactly."""
VECTOR_TRAINED_DIMENSIONS = 8
"""Number of elements from which vectors can be compressed. Shorter vectors are always searched exactly."""
VECTOR_CANDIDATES = 50_000
"""Number of candidates, or of rows that wait for indexing, above which a vector search is exact."""
VECTOR_PENDING_ROWS = 256
"""Number of changed rows at which the primary updates a vector index. Searches compare these rows directly."""
VECTOR_STEP_ROWS = 4096
VECTOR_STEP_BYTES = 6 << 20
VECTOR_SAMPLE_ROWS = 25_000
VECTOR_SAMPLE_BYTES = 48 << 20
"""Maximum size of the sample that a client downloads to train a vector index."""
VECTOR_BUCKETS = 1024

# Import and export
TRANSFERS = 4
"""Maximum number of exports, and of imports, that one actor runs at a time. More raise `Overloaded`."""
TRANSFER_BYTES = 64 << 30
"""Maximum size of an imported file."""
TRANSFER_SECONDS = 3600.0
"""Maximum time to apply an import or a restore, or to copy a database for an export."""
TRANSFER_PART_BYTES = 1 << 20
TRANSFER_PARTS = 4
"""Parts that a driver asks for, or sends, before it has the answer to the first of them."""
TRANSFER_CALL_SECONDS = 30.0
"""A driver waits this long for the answer to a part."""
TRANSFER_HOLD_SECONDS = 1.0
"""An actor that has nothing new to say about a transfer answers after this long."""
TRANSFER_IDLE_SECONDS = 60.0
"""Time without client activity after which an import or export is aborted."""
LOAD_COLUMNS = 2000
"""Maximum number of columns in a loaded table."""
LOAD_CHUNK_BYTES = 512 << 10
"""Approximate size of the Arrow data or text that a load converts at a time."""
LOAD_CHUNK_VALUES = 100_000
"""Maximum number of values that a load converts at a time, because each becomes a Python object."""
WORKBOOK_TEXT_BYTES = 256 << 20
"""Maximum uncompressed size of the shared texts of an Excel workbook, which a load holds in memory."""
WORKBOOK_EXPANSION = 250
"""Maximum compression ratio of a part of an Excel workbook that is larger than 8 MiB."""
STAGING_RETRY_SECONDS = 60.0
"""Time for which `write_dataset` retries a step while the database is unavailable."""
STAGING_IDLE_SECONDS = 48 * 3600.0
"""Time without a write after which the staged rows of an unfinished `write_dataset` call count as abandoned."""

# HTTP
HTTP_PORT = 8787
HTTP_BODY_BYTES = 32 << 20
"""Maximum size of a request body."""
HTTP_BODY_SECONDS = 30.0
"""Time that a client has to send a request body."""
HTTP_SENDING_SECONDS = 120.0
"""Time after which the gateway drops a client that has stopped reading its response."""
HTTP_REQUESTS = 512
"""Maximum number of requests in flight at one gateway. One client may use half. More get status 429."""
HTTP_HELD_BYTES = 1 << 30
"""Maximum size of the responses that clients have not read yet. Above it, the gateway refuses requests."""
HTTP_STRANGERS = 32
"""Maximum number of distinct unknown tokens that wait for validation. Further requests get status 429."""
HTTP_CALLERS = 10_000
"""Callers whose rate a gateway remembers, where it has one."""
HTTP_ROUTERS = 10_000
"""Databases of which a gateway remembers which texts read."""
REQUESTS_END_SECONDS = 30
"""Requests that a gateway has begun when it is to end have so long to be answered,"""
DRAIN_SECONDS = 35.0
"""and whoever ends it waits so long."""
HTTP_GRAPHQL_BYTES = 64 << 10
HTTP_COUNTED_TEXTS = 4096
"""Texts of queries, each of one hour and database, of which is counted how often they ran."""
HTTP_PAGE = 1000
"""Default page size when listing databases."""
HTTP_PAGE_MOST = 10_000
"""Maximum page size when listing databases."""
HTTP_TRANSFERS = 16
"""Maximum number of exports, and of imports, that one gateway keeps, including files that await download."""
HTTP_SPOOL_BYTES = 20 << 30
"""Total size of a gateway's import and export files above which it starts no new transfer."""
HTTP_UPLOAD_BYTES = 5 << 30
"""Maximum size of a file imported over HTTP, as in D1."""
HTTP_POLL_SECONDS = 60.0
"""Time without a poll after which the gateway aborts an unfinished export."""
HTTP_FILE_SECONDS = 3600.0
"""Time that an upload may take, and that the gateway keeps an unused import or export file."""
HTTP_STREAMS = 1024
"""Maximum number of open event streams at one gateway. One token may use half. More get status 429."""
HTTP_HEARTBEAT_SECONDS = 15.0
"""Time without an event after which the gateway sends a comment, so that proxies keep the stream open."""
D1_SQL_BYTES = 100_000
"""Maximum length of one statement sent over HTTP, as in D1."""
D1_RESULT_BYTES = 32 << 20
"""Maximum size of the results of one HTTP request."""
D1_VALUE_BYTES = 2_000_000
"""Maximum size of one value bound over HTTP, as in D1."""
D1_REQUEST_SECONDS = 30.0
"""Maximum duration of one HTTP query or batch, as in D1."""
TOKENS = 10_000
"""Maximum number of API tokens."""
TOKENS_SECONDS = 2.0
"""Time within which a gateway learns of a new or revoked token."""

# Routing
ROUTING_NEAR_MS = 5.0
"""Round trips that differ by less count as equally near."""
ROUND_TRIP_SAMPLES = 8
"""Of the newest so many, at most PEER_SILENCE_SECONDS apart, the shortest counts."""
ROUTING_LAG_MS = 5000.0
"""Replication lag above which a replica receives no queries."""

# Files
SEGMENT_BYTES = 64 << 20
"""Step in which a follower preallocates its journal."""
QUARANTINE_BYTES = 1 << 30
"""Maximum size of the corrupt journal files that a follower keeps for inspection."""
QUARANTINE_FILES = 256
"""Maximum number of the corrupt journal files that a follower keeps for inspection."""
JOURNAL_ZERO_BYTES = 256 << 10
"""Written as zeros ahead of the journal's end: overwriting syncs in about half the time of filling new blocks."""
REJOIN_SECONDS = 5.0
"""A follower that says for so long that it holds a database no more, which it should, joins it anew."""
FOLLOWER_GONE_SECONDS = 600.0
"""Time after which an unresponsive follower is replaced, if another follower is available."""
UNUSED_COPY_SECONDS = 3 * 24 * 3600.0
"""Time after which a node deletes a cached database file that has not been used."""
FORMER_SECONDS = 600.0
"""A follower whose log of a database no primary has written to for so long asks whether it is a member still."""
FORMER_DATABASES = 16
"""It asks for so many at once."""
REPLACING_SECONDS = 600.0
"""Whoever asks for a follower to be replaced waits so long at most for its successor to have caught up."""
HINT_SECONDS = 2.0
"""A primary that no quorum of the followers that it was told of has promised anything for so long asks who is one."""
JOURNAL_INDEXED_SEGMENTS = 3
"""A follower knows where each piece is in so many of its newest segments; of older ones it reads that again."""
JOURNAL_DISCARD_SECONDS = 1.0
"""A follower looks so often at most for segments that it needs no more."""
JOURNAL_ROOM_SECONDS = 1.0
"""A follower whose disk has no room looks again after this long."""
FULL_RETRY_SECONDS = 1.0
"""A primary or replica that has no room for what it must write tries again after this long."""
WAL_CHECKPOINT_BYTES = 4 << 20
CHECKPOINT_WAIT_SECONDS = 0.05
"""A replica's checkpoint waits this long for snapshots that need the WAL; nothing is published meanwhile."""
REPLICA_WAL_BYTES = 4 << 30
"""A replica whose readers keep its WAL from starting anew up to this makes its copy anew."""
WAL_PAUSE_BYTES = 64 << 20
"""Size of the primary's write-ahead log above which writes pause for a checkpoint."""
WAL_SNAPSHOT_BYTES = 1 << 30
"""Size that the write-ahead log may reach during an export, fork or verification before that operation is aborted."""
DAMAGED_AGAIN_SECONDS = 3600.0
"""If a rebuilt database file is corrupt again within this time, raylite reports it instead of rebuilding it."""
DIRECTORY_LOCK_SECONDS = 10.0

# Cold storage
PATTERN_SECONDS = 0.5
"""Time that one of Django's regular expressions may spend on one value."""
PATTERN_CHARACTERS = 1000
"""Maximum length of one of Django's regular expressions."""
PATTERN_DEPTH = 4
"""Maximum nesting of counted groups in such an expression, because compilation has no time limit."""
COLD_SEGMENT_BYTES = 16 << 20
"""Amount of committed log data that triggers an upload to cold storage."""
COLD_SEGMENT_SECONDS = 10.0
"""Time after which a committed write is uploaded to cold storage."""
COLD_LACKED = 3
"""So many attempts in a row find a part of the log nowhere before a copy of the database begins cold storage anew."""
COLD_COUNT_SECONDS = 1.0
"""How much waits is counted so often."""
COLD_BLOCK_BYTES = 256 << 10
"""Pieces of a segment that are compressed together; one piece always may."""
COLD_CHUNK_BYTES = 4 << 20
"""Pages of a snapshot that are one object."""
COLD_WAITING_BYTES = 1 << 30
"""Upload backlog above which a database refuses writes with `Overloaded`."""
COLD_LOG_LEAST_BYTES = 16 << 20
"""A shorter log gives no reason for a snapshot, however small the database is."""
COLD_LOG_SEGMENTS = 4096
"""A log of more segments gives a reason, however short it is: each is a request of a restore."""
COLD_OBJECT_BYTES = 256 << 20
"""No larger object is read whole."""
COLD_CALL_SECONDS = 60.0
"""One call to the object store, its own retries included."""
COLD_CONFLICT_ATTEMPTS = 5
"""Attempts of a put that conflicts with a concurrent request (HTTP 409)."""
COLD_CONFLICT_SECONDS = 0.1
"""The longest pause before the second attempt. It doubles for each further attempt."""
COLD_HANGING_CALLS = 16
"""Calls past their deadline that have not come back; with so many, no new one is made."""
COLD_READS_AHEAD = 4
COLD_RETRY_SECONDS = 1.0
COLD_LONGEST_RETRY_SECONDS = 60.0
COLD_NEAR_SECONDS = 5.0
"""A copy that took no longer for what was uploaded meanwhile goes on from there with the stream."""
COLD_CHECK_SECONDS = 5.0
"""A starting replica waits this long for its primary to recognize the entries that it loaded from cold storage."""
CANCELLED_QUERIES = 1000
"""So many that were cancelled last each process remembers, in case they come to run there."""
LONG_QUERY_SECONDS = 1.0
"""Run time after which a query is cancelled if its Python caller was interrupted or its HTTP client disconnected."""
TALLIED_TEXTS = 1000
TALLIED_CHARACTERS = 1000
"""So many texts of SQL, cut to so many characters, each copy counts the runs of."""
METRICS_SECONDS = 5.0
"""Interval at which actors report metrics and log changes of state."""
LOG_BYTES = 16 << 20
"""Size at which a node's log file is rotated. One older file is kept."""
DRILL_SECONDS = 86_400.0
"""Approximate interval between automatic test restores of an awake database."""
COLD_TRIM_SECONDS = 60.0
"""Followers keep what was uploaded within this time, and at most within twice as much: copies that start need it."""
COLD_RUN_SECONDS = 6 * 3600.0
"""A snapshot or a fork that is not complete by then is given up."""
COLD_GRACE_SECONDS = 24 * 3600.0
"""What nothing refers to stays this long: its manifest may be about to be written."""
COLD_RETENTION_SECONDS = 30 * 24 * 3600.0
"""Default retention of history for time travel. `raylite up --retention` changes it."""
CLOCK_SECONDS = 1.0
"""A primary dates its entries by another clock once that of most of its followers differs by more."""
RECOVERY_EPOCHS = 1 << 16
"""A database that is rebuilt from cold storage alone goes on so far above every epoch that is known: as many may have
been that nobody knows of."""
SEED_SECONDS = 600.0
"""A clone that was laid where a fork's primary looks first goes if none has taken it by then."""
RECOVERY_SECONDS = 3600.0
"""A recovery waits so long for the catalogue, and for what cold storage holds of each database in it."""
COLD_CLOCK_SECONDS = 3600.0
"""The store's clock and ours may differ by this much; beyond it nothing is deleted."""
COLD_LEFTOVER_SECONDS = 3600.0
"""A file in the making that is older belongs to nobody any more."""
COLD_FLUSH_SECONDS = 60.0
"""Whoever wants everything to be in cold storage first waits no longer."""
COLD_KEEP_SECONDS = 60.0
"""How often it is looked at most whether a snapshot is due,"""
COLD_SWEEP_SECONDS = 3600.0
"""and whether something is too old."""
COLD_CACHE_BYTES = 10 << 30
"""Maximum size of a node's cache of past database states."""

# Connections
FRAME_BYTES = (1 << 20) + CHUNK_BYTES + APPEND_BYTES + RESULT_BYTES
HELLO_BYTES = 4096
"""Longest frame before both sides have proven their key."""
HELLO_SECONDS = 5.0
WAITING_HELLOS = 128
"""Connections of one server whose hello is not complete; more are closed at once."""
CONNECTION_REQUESTS = 8192
"""Requests of one side of a connection that wait for their reply."""
WRITE_BUFFER_BYTES = 1 << 20
"""Above this, `drain` waits and replies are held back."""
OUTGOING_BYTES = FRAME_BYTES
"""Above this, a connection takes no new request."""
CLOSE_SECONDS = 1.0
"""A closed connection may use this long to send what is in its buffer."""
ASK_ANOTHER_SECONDS = 0.1
"""Whoever looks for an actor asks again after this long, without giving up what was asked before."""
SPARE_PROCESS_SECONDS = 1.0
"""The actors of a node ask Ray for a spare process so often at most."""
OPENING_SECONDS = 1.0
"""A query that reaches a primary just before it opens waits so long for that at most."""
SILENT_SECONDS = 30
"""A connection ends if the other machine's system has acknowledged nothing for so long."""
CONNECT_SECONDS = 3.0
CALL_SECONDS = 10.0
STATUS_SECONDS = 5.0
FOUNDING_SECONDS = 300.0
"""Whoever comes while another process starts the system waits so long for it."""
START_SECONDS = 60.0
"""An actor process is up within this time, or something is wrong."""
PROCESS_START_SECONDS = 300.0
"""Time that a Ray node, or an actor's process, has to start on a busy machine."""
CATALOGUE_PART = 10_000
"""So many databases the registry reads from its catalogue at once."""
WATCH_SECONDS = 20.0

# Hibernation
HIBERNATE_SECONDS = 600.0
"""Default idle time after which a database hibernates. `raylite up --hibernate` changes it."""
SLEEPERS_SECONDS = 60.0
"""The registry asks followers so often whether they still hold the databases that are asleep,"""
CHECKED_DATABASES = 10_000
"""so many with each request."""
WOKEN_SECONDS = 5.0
"""A database that was woken stays awake for so long at least."""
HEALING_SECONDS = 60.0
"""One that was woken for a follower that lost it is watched for so long, to lay it to rest again once it is whole."""
WOKEN_AT_ONCE = 4
"""Number of hibernating databases per node that are woken for a repair at a time."""
SETTLE_SECONDS = 30.0
"""A primary that is to end confirms and uploads the rest within this time, or goes on."""
LAST_UPLOAD_SECONDS = 30.0
"""Time that a deleted database has to upload its last writes, which `raylite undelete` restores."""
SETTLED_SECONDS = 30.0
"""One that has given its reign up for that, and is not ended, starts anew."""

# Ray's head node
HEAD_RECONNECT_SECONDS = 86_400
"""Time for which the Ray nodes that raylite starts, and the programs that it connects, outlive Ray's head node."""
HEAD_SLOW_SECONDS = 0.5
"""A process probes the head once a request has waited this long. The head is slow if the probe does too."""
HEAD_DOWN_SECONDS = 10.0
"""After a probe has waited this long, new requests to the head fail at once, until the head responds."""
KEPT_RESTARTS = 100
"""Restarts of actors that the cluster remembers for `raylite status`."""
SHOWN_RESTART_SECONDS = 86_400.0
"""Age after which `raylite status` no longer shows a restart."""

# Supervision
REPORTED_DATABASES = 1000
"""Databases that one report of a follower names."""
DELETED_SECONDS = 30.0
"""After that long nothing of a deleted database can be starting any more: followers are told of it once again."""
REPLACED_AT_ONCE = 16
NODE_SECONDS = 20.0
"""A node that does not say within this time what is on its disk is taken for absent."""
REGISTRY_WAIT_SECONDS = 1.0
"""Whoever waits for the registry for this long asks whether it lives;"""
REGISTRY_SECONDS = 2.0
"""if it does not say so in this time, and no follower gives it a lease, it hangs or is cut off."""
SPARE_SECONDS = 60.0
"""With fewer than five followers on live nodes for this long, new ones are started for new databases."""
FINISHED_AT_ONCE = 16
"""The registry waits for the followers of so many databases at once whose actors it is to start."""
LOOK_SECONDS = 3.0
"""The registry looks this often for nodes that have come, and whether the routing actor has the table."""
HEALTH_SECONDS = 2.0
"""The routing actor asks all copies how they are about this often,"""
HEALTH_PAUSE_SECONDS = 0.02
"""but pauses this long for each, so that many databases cost no more than few."""
HEALTH_ASKED_AT_ONCE = 16
"""Databases whose copies are asked at the same time: silent ones must not hold up the others."""
HEALTH_SAMPLES = 32
HEALTH_SILENCES = 3
"""A replica that was silent so many times in a row is reported to the registry."""

# Draining
DRAIN_CHECK_SECONDS = 1.0
"""Interval at which the registry checks for Ray's drain notices, and for the progress of a drain."""
DRAINED_CHECK_SECONDS = 10.0
DRAIN_TRANSACTION_SECONDS = 10.0
"""Time that open transactions and cursors have to finish before their primary leaves a draining node."""
DRAIN_PREFETCH_SECONDS = 3600.0
"""Time that a drain waits for a database to be downloaded to its primary's next node."""
DRAIN_WAIT_SECONDS = 600.0
"""Default time that `raylite drain` waits. The drain continues afterwards."""

FAN_OUT_DATABASES = 16
"""The default number of databases in progress. It hides the round trips and leaves capacity for other clients."""
FAN_OUT_MAX_DATABASES = 256
"""Each database in progress must be awake, so this stays well below the default capacity of a host."""

assert LEASE_DRIFT_SECONDS < LEASE_SECONDS / 2
assert HEARTBEAT_SECONDS * 4 < LEASE_SECONDS
assert CHUNK_BYTES <= APPEND_BYTES <= PEER_INFLIGHT_BYTES <= WINDOW_BYTES
assert READ_BYTES >= CHUNK_BYTES
assert BOOKMARK_WAIT_SECONDS < CONFIRM_SECONDS
assert WAL_CHECKPOINT_BYTES < WAL_PAUSE_BYTES < WAL_SNAPSHOT_BYTES
assert UNCOMMITTED_ENTRIES < CONNECTION_REQUESTS
assert WRITE_BUFFER_BYTES <= PEER_INFLIGHT_BYTES <= OUTGOING_BYTES
assert COLD_BLOCK_BYTES + CHUNK_BYTES < COLD_SEGMENT_BYTES < COLD_WAITING_BYTES
assert COLD_RUN_SECONDS * 2 < COLD_GRACE_SECONDS <= COLD_RETENTION_SECONDS
