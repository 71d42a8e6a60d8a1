"""Lists commits, compares past states, and undoes the changes between two of them."""
