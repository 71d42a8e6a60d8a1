"""Schema migrations from numbered SQL files, for Python and for the command line."""
