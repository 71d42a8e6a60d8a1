"""What every process takes from its machine: clocks, threads, randomness, system calls and the log."""
