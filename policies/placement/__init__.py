"""The registry's decisions: which Ray nodes raylite uses, and where followers, hosts and replicas run."""
