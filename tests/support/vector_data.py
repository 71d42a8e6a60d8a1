"""Clustered vectors for the tests of vector search, and their true neighbours."""

import numpy as np

DIMENSIONS = 16


def vectors(count, seed=0):
    centres = np.random.default_rng(99).normal(size=(40, DIMENSIONS))
    random = np.random.default_rng(seed)
    return (centres[random.integers(40, size=count)] + 0.4 * random.normal(size=(count, DIMENSIONS))).astype(
        "float32"
    )


def nearest(stored, query, k=10, metric="cosine"):
    """Return the ids of the nearest of `stored`, a dict from id to vector."""
    matrix = np.array(list(stored.values()), "float64")
    if metric == "l2":
        distances = np.linalg.norm(matrix - query, axis=1)
    else:
        distances = -(matrix @ query) / np.linalg.norm(matrix, axis=1)
    ids = list(stored)
    return [ids[one] for one in np.argsort(distances)[:k]]
