"""Vector indexes: creates, trains and searches them."""
