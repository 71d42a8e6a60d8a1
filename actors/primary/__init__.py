"""The primary actor: takes over a database, serves its queries, replicates its log and uploads it to cold storage."""
