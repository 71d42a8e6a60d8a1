"""The Ray cluster: starts a system on Ray, and implements the ports with Ray's actors, nodes and GCS."""
