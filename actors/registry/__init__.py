"""The registry actor, which keeps the catalogue of databases and makes the cluster run them."""
