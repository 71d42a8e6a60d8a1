"""What every start of a system does with its data directory, on Ray or in one process."""
