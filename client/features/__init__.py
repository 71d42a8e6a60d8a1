"""The client side of function calls, the change feed, file transfers, live queries and vector search.

Each feature runs its queries through the `QueryExecutor` interface, and does not depend on database handles.
"""
