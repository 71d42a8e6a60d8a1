"""A client's routes and connections to primaries and replicas."""
