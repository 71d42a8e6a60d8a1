"""Operating system services for every process: clocks, threads, randomness, system calls and the log."""
