"""The actor that runs many primaries and replicas in one process."""
