"""Makes the cluster match the catalogue: runs each database in a host or in dedicated actors."""
