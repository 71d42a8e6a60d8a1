"""The cluster of `raylite.local()`: every actor in one process, without Ray."""
