"""Make the data of the vector benchmark: all-MiniLM-L6-v2 embeddings of short English phrases.

The phrases are definitions and examples from WordNet 3.0 (Copyright 2006 by Princeton University, WordNet license),
as Debian's `wordnet-base` installs it. The model is Xenova's ONNX export of sentence-transformers/all-MiniLM-L6-v2.

    pip install onnxruntime 'tokenizers<1' huggingface_hub
    python -m benchmarks.embeddings

One core needs about ten minutes. The result is cached, and an interrupted run continues where it stopped.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

MODEL = "Xenova/all-MiniLM-L6-v2"
ROWS, QUERIES = 100_000, 1_000
MAX_WORDS = 12
PART_ROWS, BATCH_ROWS = 2_048, 32
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "raylite-benchmarks"
FILE = "minilm-wordnet.npy"


def load(cache: Path) -> tuple[Any, Any]:
    """Return the embeddings to store and the held-out queries. Both are normalized and in random order."""
    if not (cache / FILE).exists():
        raise SystemExit(f"{cache / FILE} is missing. Run `python -m benchmarks.embeddings` first.")
    embeddings = np.load(cache / FILE)
    return embeddings[:ROWS], embeddings[ROWS:]


def phrases(wordnet: Path) -> list[str]:
    """Return distinct phrases in a fixed pseudo-random order."""
    found: set[str] = set()
    for kind in ("noun", "verb", "adj", "adv"):
        for line in (wordnet / f"data.{kind}").read_text().splitlines():
            for part in line.partition(" | ")[2].split(";"):
                words = re.findall(r"[a-z0-9'-]+", part.lower())
                if 3 <= len(words) <= MAX_WORDS:
                    found.add(" ".join(words))
    if len(found) < ROWS + QUERIES:
        raise SystemExit(f"{wordnet} has only {len(found)} phrases.")
    return sorted(found, key=lambda phrase: hashlib.sha256(phrase.encode()).digest())[: ROWS + QUERIES]


def load_model() -> tuple[Any, Callable[[list[list[int]]], Any]]:
    """Return the tokenizer, and a function that embeds a batch of token ids on one thread."""
    import onnxruntime  # noqa: PLC0415 - `load` works without these packages
    from huggingface_hub import hf_hub_download  # noqa: PLC0415
    from tokenizers import Tokenizer  # noqa: PLC0415

    tokenizer = Tokenizer.from_file(hf_hub_download(MODEL, "tokenizer.json"))
    onnxruntime.disable_telemetry_events()
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = options.inter_op_num_threads = 1
    session = onnxruntime.InferenceSession(
        hf_hub_download(MODEL, "onnx/model.onnx"), options, providers=["CPUExecutionProvider"]
    )

    def embed(batch: list[list[int]]) -> Any:
        width = max(map(len, batch))
        ids = np.array([one + [0] * (width - len(one)) for one in batch], dtype=np.int64)
        mask = (ids != 0).astype(np.int64)
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
        pooled = (session.run(None, inputs)[0] * mask[:, :, None]).sum(axis=1)
        return (pooled / np.linalg.norm(pooled, axis=1, keepdims=True)).astype(np.float32)

    return tokenizer, embed


def generate(wordnet: Path, cache: Path) -> None:
    """Write the embeddings into the cache, part by part."""
    tokenizer, embed = load_model()
    tokens = [[one for one in tokenizer.encode(phrase).ids if one] for phrase in phrases(wordnet)]  # 0 pads
    order = sorted(range(len(tokens)), key=lambda row: len(tokens[row]))  # a batch then needs no padding
    parts = cache / "parts"
    parts.mkdir(parents=True, exist_ok=True)
    embeddings = np.empty((len(tokens), 384), dtype=np.float32)
    for start in range(0, len(order), PART_ROWS):
        rows, part = order[start : start + PART_ROWS], parts / f"{start}.npy"
        if not part.exists():
            batches = (rows[at : at + BATCH_ROWS] for at in range(0, len(rows), BATCH_ROWS))
            _save(part, np.concatenate([embed([tokens[row] for row in batch]) for batch in batches]))
            print(f"{start + len(rows):,} of {len(order):,}", flush=True)
        embeddings[rows] = np.load(part)
    _save(cache / FILE, embeddings)
    shutil.rmtree(parts)


def _save(path: Path, array: Any) -> None:
    unfinished = path.with_suffix(".tmp.npy")
    np.save(unfinished, array)
    unfinished.replace(path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument(
        "--wordnet", type=Path, default=Path("/usr/share/wordnet"), help="WordNet's data files"
    )
    parser.add_argument("--cache", type=Path, default=CACHE, help="folder for the result")
    given = parser.parse_args()
    if not (given.cache / FILE).exists():
        generate(given.wordnet, given.cache)
    print(given.cache / FILE)


if __name__ == "__main__":
    main()
