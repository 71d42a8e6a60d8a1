"""`raylite ui`: a web page to monitor a system and work with its databases."""
