"""The status, load and query insights that the command line and the web UI show."""
