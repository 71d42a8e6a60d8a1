"""The primary's write connection: its queue of jobs, and the log entries that its commits become."""
