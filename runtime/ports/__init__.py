"""The interfaces between clients, actors and their cluster, and the calls of actors that all clusters share."""
