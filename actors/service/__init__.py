"""The base of every actor: its stream server, its calls to other actors and its metrics."""
