"""Everything that runs in a client's process: the Python API, the command line, the HTTP API and the integrations."""
