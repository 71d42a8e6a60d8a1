"""Runs raylite on a Ray cluster: starts its actors, and implements `runtime.ports` with Ray's actors, nodes and GCS."""
