"""The types that the client and server sides of each feature share."""
