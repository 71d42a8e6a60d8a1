"""The Python API: handles, sessions, transactions and administration."""
