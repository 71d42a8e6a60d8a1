"""The commands of `raylite`, one module for each group. Their docstrings are `--help` and the manual's reference.

`--help` and usage errors must not wait for Ray or FastAPI to load. These modules therefore import the client and the
cluster only inside the functions that use them.
"""
