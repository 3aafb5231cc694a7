"""Compare embedding texts in a pipeline with multiprocessing.Pool and an initializer.

    python benchmarks/run.py speed/embeddings [--texts 10000] [--rounds 3]

It needs sentence-transformers. Each run is a new program, so the times include imports and loading
the model. Both have one process for each processor, and one thread in each process.
"""

from __future__ import annotations

import argparse
import hashlib
import multiprocessing
import os
import random
import sys
from collections.abc import Callable
from importlib.util import find_spec
from typing import Any

from lib import measure

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
BATCH = 64
WORDS = "the ship left harbour at dawn while rain fell on quiet streets and markets opened"

_pool_model: Any = None


def make_texts(count: int) -> list[str]:
    draw = random.Random(1)
    return [" ".join(draw.choices(WORDS.split(), k=draw.randint(8, 40))) for _ in range(count)]


def load_model() -> Any:
    from sentence_transformers import SentenceTransformer

    return SentenceTransformer(MODEL, device="cpu")


def initialize() -> None:
    global _pool_model
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    _pool_model = load_model()


def encode(batch: list[str]) -> Any:
    return _pool_model.encode(batch)


def with_pool(texts: list[str]) -> list[Any]:
    batches = [texts[at : at + BATCH] for at in range(0, len(texts), BATCH)]
    with multiprocessing.Pool(measure.processors(), initialize) as pool:
        return [vector for vectors in pool.imap(encode, batches) for vector in vectors]


def with_map_reduce(texts: list[str]) -> list[Any]:
    from map_reduce import ServerInterface, per_worker

    model: Callable[[], Any] = per_worker(load_model)
    with ServerInterface("embedded", quiet=True) as server:
        vectors = server.read(texts).map_batches(lambda batch: model().encode(batch), size=BATCH)
        return vectors.collect()


CONTENDERS = {"multiprocessing.Pool": with_pool, "map-reduce": with_map_reduce}


def digest_of(vectors: list[Any]) -> str:
    """Digest where each vector is largest: its last digits depend on the others in its batch."""
    return hashlib.sha256(repr([int(vector.argmax()) for vector in vectors]).encode()).hexdigest()


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--texts", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", choices=CONTENDERS, help="run this contender once")
    options = parser.parse_args()
    if find_spec("sentence_transformers") is None:
        sys.exit("A package is missing: pip install sentence-transformers")
    if options.only:
        vectors = CONTENDERS[options.only](make_texts(options.texts))
        measure.report_digest(lambda: digest_of(vectors))
        return
    command = sys.executable, __file__, "--texts", str(options.texts), "--only"
    contenders = [measure.Contender(name, (*command, name)) for name in CONTENDERS]
    with measure.isolated_environment() as env:
        results = measure.compete(contenders, options.rounds, env)
    for name, timings in results.items():
        if timings.failure:
            sys.exit(f"{name} {timings.failure}")
    print(f"{options.texts:,} texts; {measure.describe_machine()}")
    rows = [
        (name, f"{timings.median_s:.1f}", f"{timings.cost.processor_s:.1f}")
        for name, timings in results.items()
    ]
    measure.print_table(("", "seconds", "processor seconds"), rows)
    if len({timings.digest for timings in results.values()}) > 1:
        sys.exit("The contenders' vectors differ.")


if __name__ == "__main__":
    main()
