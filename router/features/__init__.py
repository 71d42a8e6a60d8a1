"""The client side of the features."""
