"""Train a vec1 model in the client, and measure which search settings reach the target recall."""

from __future__ import annotations

import math
import os
from bisect import bisect_left
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Final

import apsw
import msgspec
import numpy as np
from numpy.typing import NDArray

from raylite.actors.features.vectors import vec1
from raylite.actors.sqlite.errors import translate_error
from raylite.protocol import limits
from raylite.protocol.errors import NotAllowed
from raylite.protocol.features.vectors import (
    MIN_RERANK_CANDIDATES_PER_RESULT,
    TOP_K_FOR_INDEX_TUNING,
    VectorIndexRequest,
)

_TARGET_RECALL: Final = 0.98
"""The recall that training aims for on the sample. It leaves a margin for the error of the estimate."""
_QUANTIZER_TARGET_RECALL: Final = 0.992
"""The target recall when all buckets of the index are scanned, so that only quantization loses neighbours.

The rest of the loss that `_TARGET_RECALL` permits comes from scanning fewer buckets.
"""
_OVERSAMPLING_FACTORS_TO_TRY: Final = [
    round(MIN_RERANK_CANDIDATES_PER_RESULT * 2 ** (one / 2)) for one in range(11)
]
_MAX_HELD_OUT_QUERIES: Final = 500
_QUERY_VECTORS_PER_BATCH: Final = 50
_DIMENSIONS_PER_QUANTIZED_BYTE: Final = 8
_MIN_SAMPLE_VECTORS_PER_IVF_BUCKET: Final = 32
_MAX_TRAINING_THREADS: Final = 8


def check_vec1_available() -> None:
    """Raise `NotAllowed` if this installation of APSW lacks the vec1 extension."""
    if vec1.EXTENSION_PATH is None:
        raise NotAllowed("creating a vector index without vec1", "Install a wheel of APSW from PyPI.")


def train_vec1_model(
    request: VectorIndexRequest, sample: NDArray[np.float32], rows: int, check: Callable[[], None]
) -> VectorIndexRequest:
    """Train a vec1 model on a sample, and return the request with the model and tuned search settings. Blocks.

    Args:
        request: The index to train.
        sample: Vectors of the table in random order.
        rows: The number of vectors in the table.
        check: Polled during the work. It raises to stop the training.
    """
    held_out = min(_MAX_HELD_OUT_QUERIES, len(sample) // 8)
    queries = sample[:held_out]
    vectors = sample[held_out:]
    buckets = min(
        round(1.6 * math.sqrt(rows)),
        len(vectors) // _MIN_SAMPLE_VECTORS_PER_IVF_BUCKET,
        limits.MAX_VECTOR_INDEX_BUCKETS,
    )
    options = {
        "distance": "cos" if request.metric == "cosine" else "l2",
        "nbucket": buckets,
        "quantizer": "pq",
        "codesize": _quantized_vector_size_bytes(request.dimensions),
        "residual": False,  # a search then builds one lookup table rather than one for each bucket
        "nthread": min(os.cpu_count() or 1, _MAX_TRAINING_THREADS),
        "progress": "progress",
    }
    try:
        with closing(apsw.Connection(":memory:")) as connection:
            vec1.load_extension(connection)
            connection.create_scalar_function("progress", lambda *_: check())
            connection.execute("CREATE VIRTUAL TABLE sample USING vec1(vector)")
            with connection:
                numbered = ((rowid, one.tobytes()) for rowid, one in enumerate(vectors))
                connection.executemany("INSERT INTO sample (rowid, vector) VALUES (?, ?)", numbered)
            settings = msgspec.json.encode(options).decode()
            trained_index_model: bytes = connection.execute(
                "SELECT vec1_train(vector, ?) FROM sample", (settings,)
            ).get
            connection.execute("INSERT INTO sample (cmd, arg) VALUES ('rebuild', ?)", (trained_index_model,))
            # The ten nearest rows of the table are as far away as fewer rows of the sample.
            k = max(1, round(TOP_K_FOR_INDEX_TUNING * len(sample) / rows))
            trial = _RecallEvaluator(
                connection,
                queries,
                _find_exact_nearest_neighbours(queries, vectors, k, request.metric),
                k,
                check,
            )
            rerank_candidates_per_result = _smallest_value_satisfying(
                _OVERSAMPLING_FACTORS_TO_TRY,
                lambda one: trial.measure_recall(buckets, one) >= _QUANTIZER_TARGET_RECALL,
            )
            buckets_per_search = _smallest_value_satisfying(
                range(1, buckets + 1),
                lambda one: trial.measure_recall(one, rerank_candidates_per_result) >= _TARGET_RECALL,
            )
            measured_recall = round(trial.measure_recall(buckets_per_search, rerank_candidates_per_result), 3)
    except (apsw.Error, MemoryError) as error:
        check()
        raise translate_error(error, "the training sample") from error
    return msgspec.structs.replace(
        request,
        trained_rows=rows,
        buckets_per_search=buckets_per_search,
        rerank_candidates_per_result=rerank_candidates_per_result,
        measured_recall=measured_recall,
        trained_index_model=trained_index_model,
    )


def _quantized_vector_size_bytes(dimensions: int) -> int:
    """Choose the size in bytes of a product-quantized vector with this many dimensions.

    Each byte encodes one group of dimensions. The size is chosen so that no group is empty.
    """
    codes = range(
        max(
            limits.MIN_VECTOR_DIMENSIONS_FOR_TRAINING, min(dimensions // _DIMENSIONS_PER_QUANTIZED_BYTE, 256)
        ),
        dimensions + 1,
    )
    return next(one for one in codes if (one - 1) * -(-dimensions // one) < dimensions)


def _smallest_value_satisfying(choices: Sequence[int], suffices: Callable[[int], bool]) -> int:
    """Binary-search `choices` for the smallest one for which `suffices` is true. Default to the largest."""
    return choices[bisect_left(choices, True, hi=len(choices) - 1, key=suffices)]


def _find_exact_nearest_neighbours(
    queries: NDArray[np.float32], vectors: NDArray[np.float32], k: int, metric: str
) -> list[set[int]]:
    """Return the true `k` nearest neighbours of each query vector, including ties, by exhaustive search."""
    if metric == "cosine":
        lengths = np.linalg.norm(vectors, axis=1, keepdims=True)
        vectors = np.divide(vectors, lengths, out=np.zeros_like(vectors), where=lengths > 0)
        offsets = np.zeros(1, np.float32)
    else:
        centre = vectors.mean(axis=0)  # a large common offset would swamp the differences
        queries = queries - centre
        vectors = vectors - centre
        offsets = np.einsum("ij,ij->i", vectors, vectors) / 2
    found: list[set[int]] = []
    for start in range(0, len(queries), _QUERY_VECTORS_PER_BATCH):
        for scores in offsets - queries[start : start + _QUERY_VECTORS_PER_BATCH] @ vectors.T:
            found.append(
                set(np.flatnonzero(scores <= np.partition(scores, k - 1)[k - 1])[: 100 * k].tolist())
            )
    return found


class _RecallEvaluator:
    """Measures the recall of search settings by running held-out queries on an index of the training sample."""

    def __init__(
        self,
        connection: apsw.Connection,
        queries: NDArray[np.float32],
        nearest: list[set[int]],
        k: int,
        check: Callable[[], None],
    ) -> None:
        self._connection = connection
        self._neighbours_per_query = k
        self._raise_if_stopped = check
        self._ground_truth = [
            (query.tobytes(), rowids) for query, rowids in zip(queries, nearest, strict=True)
        ]

    def measure_recall(self, probes: int, oversampling: int) -> float:
        """Return the fraction of the true nearest neighbours that are among the index's candidates.

        The index searches `probes` buckets, and returns `oversampling` candidates per wanted neighbour.
        Their order is ignored, because a real search reranks them by exact distance.
        """
        self._raise_if_stopped()
        settings = f"{{k:{oversampling * self._neighbours_per_query},nprobe:{probes}}}"
        found = 0
        for query, nearest in self._ground_truth:
            candidates = self._connection.execute(
                "SELECT json_group_array(rowid) FROM sample(?, ?)", (query, settings)
            )
            found += min(
                self._neighbours_per_query, len(nearest.intersection(msgspec.json.decode(candidates.get)))
            )
        return found / (self._neighbours_per_query * len(self._ground_truth))
