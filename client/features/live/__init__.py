"""Live queries: iterators that return a statement's result whenever it changes."""
