"""Takes raylite off the nodes that drain."""
