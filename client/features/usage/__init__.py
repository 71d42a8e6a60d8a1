"""Reports the usage of databases to clients."""
