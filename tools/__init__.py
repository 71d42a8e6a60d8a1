"""Programs for raylite's developers. They are not installed with the package."""
