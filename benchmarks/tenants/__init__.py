"""The cost of many databases on one node."""
