"""Live queries: serves the long polls that wait for a commit."""
