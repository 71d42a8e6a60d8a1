"""The server side of optional features, such as the change feed, live queries and vector indexes.

The engine, the scheduler and the writer import none of them.
"""
