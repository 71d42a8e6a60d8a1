"""The interfaces that the Ray, local and simulated clusters implement."""
