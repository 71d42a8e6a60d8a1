"""`raylite shell`: an interactive SQL shell that also runs scripts."""
