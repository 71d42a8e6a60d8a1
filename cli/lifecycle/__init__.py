"""Start, stop, back up and recover a whole system."""
