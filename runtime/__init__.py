"""What clients and actors both run on: the operating system, sockets, and calls to actors."""
