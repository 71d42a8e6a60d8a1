"""The change feed: records each row change in the transaction that makes it."""
