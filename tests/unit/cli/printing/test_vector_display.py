"""A terminal shows a vector as numbers. Other blobs, pipes and data formats keep every byte."""

import io
import random

import numpy as np
import pytest

from raylite.cli.printing.rendering import print_query_result

VECTOR = np.array([0.25, -1.5, 0, 1e-33, *[0.01] * 380], "float32").tobytes()


def shown(blob, mode="line", width=80):
    file = io.StringIO()
    print_query_result(["v"], [[blob]], file, mode, headers=False, width=width)
    return file.getvalue().strip().removeprefix("v = ")


@pytest.mark.parametrize("mode", ["table", "line"])
def test_terminal_shows_the_length_and_first_numbers(mode):
    assert shown(VECTOR, mode) == "vector(384) [0.25, -1.5, 0, ...]"


@pytest.mark.parametrize(("mode", "width"), [("table", None), ("line", None), ("csv", 80), ("list", 80)])
def test_pipes_and_data_formats_keep_the_bytes(mode, width):
    assert shown(VECTOR, mode, width) == f"X'{VECTOR.hex().upper()}'"


def test_other_blobs_stay_hexadecimal():
    generator = random.Random(1)
    arrays = [np.arange(300, dtype="int32"), np.linspace(0.1, 1, 384), np.full(16, np.nan, "float32")]
    blobs = [b"", bytes(64), b"0123" * 16, VECTOR + b"x", *(one.tobytes() for one in arrays)]
    blobs += [generator.randbytes(size) for size in (16, 32, 36, 64) for _ in range(500)]
    assert [one for one in blobs if shown(one) != f"X'{one.hex().upper()}'"] == []
