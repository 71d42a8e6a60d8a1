"""The routing actor: tells clients where each database is served, and which replicas are healthy."""
