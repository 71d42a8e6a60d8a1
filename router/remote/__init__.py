"""Reaches a database through a gateway's URL, from a process that is not in the cluster."""
