"""The client side of each feature. Features run queries through an `Asker`, and do not depend on database handles."""
