"""The client side of comparing past states and undoing changes."""
