"""What Prometheus needs to scrape a cluster (docs/operations/monitoring.md)."""
