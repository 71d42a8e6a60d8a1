"""`raylite migrations`: apply numbered SQL files to one database or to many."""
