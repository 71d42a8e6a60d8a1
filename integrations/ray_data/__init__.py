"""Ray Data integration: read query results as datasets, and write datasets to tables."""
