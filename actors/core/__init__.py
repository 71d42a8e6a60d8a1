"""The replication protocol as state machines. Each takes an event and the time, returns effects, and does no I/O."""
