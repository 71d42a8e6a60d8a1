"""The registry's decisions: which nodes raylite holds, and where followers, hosts and replicas run."""
