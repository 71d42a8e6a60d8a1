"""Reports on a running system: its status, its load and its most expensive queries."""
