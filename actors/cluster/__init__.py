"""Runs raylite on a Ray cluster: starts its actors, and implements `actors.ports` with Ray's actors, nodes and GCS."""
