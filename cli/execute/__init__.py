"""`raylite execute`: run SQL and print the results."""
