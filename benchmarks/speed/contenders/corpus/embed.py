"""Decode PNG files of which some are damaged, embed them in batches, and save Parquet.

    python benchmarks/run.py speed/contenders/corpus/embed CONTENDER FOLDER

The model is a small network in NumPy. It computes only with whole numbers that float32 holds
exactly, so its results do not depend on the batches.
"""

from __future__ import annotations

import gc
import hashlib
import importlib
import io
import sys
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from lib import measure
from speed.contenders.pipeline_jobs import open_pool, open_server

SIDE = 32
HIDDEN, DIMENSIONS = 1024, 384
BATCH_SIZE = 64
FILES_PER_TASK = 4 * BATCH_SIZE

Row = dict[str, Any]
Weights = list[np.ndarray[Any, Any]]


def load_model() -> Weights:
    draw = np.random.default_rng(1)
    shapes = (3 * SIDE * SIDE, HIDDEN), (HIDDEN, DIMENSIONS)
    return [draw.integers(-1, 2, shape, dtype=np.int8).astype(np.float32) for shape in shapes]


def decode(path: str, data: bytes) -> Row:
    image = Image.open(io.BytesIO(data)).convert("RGB").resize((SIDE, SIDE))
    return {"name": Path(path).name, "pixels": np.asarray(image).ravel()}


def decode_or_none(path: str, data: bytes) -> Row | None:
    try:
        return decode(path, data)
    except OSError:
        return None


def embed(model: Callable[[], Weights], images: list[Row]) -> list[Row]:
    first, second = model()
    pixels = np.array([image["pixels"] for image in images], dtype=np.float32)
    vectors = (pixels @ first).clip(0, 4096) @ second
    pairs = zip(images, vectors, strict=True)
    return [{"name": image["name"], "vector": vector} for image, vector in pairs]


cached_model = cache(load_model)


def make_table(rows: list[Row]) -> Any:
    """Build the columns from buffers, because ``pa.array`` imports pandas if that is installed."""
    import pyarrow as pa

    encoded = [row["name"].encode() for row in rows]
    offsets = np.cumsum([0, *map(len, encoded)], dtype=np.int32)
    text = b"".join(encoded)
    names = pa.StringArray.from_buffers(len(rows), pa.py_buffer(offsets), pa.py_buffer(text))
    matrix = np.array([row["vector"] for row in rows])
    numbers = pa.Array.from_buffers(pa.float32(), matrix.size, [None, pa.py_buffer(matrix)])
    vectors = pa.FixedSizeListArray.from_arrays(numbers, DIMENSIONS)
    return pa.Table.from_arrays([names, vectors], ["name", "vector"])


def embed_files(paths: list[Path]) -> None:
    import pyarrow.parquet as pq

    images = [row for path in paths if (row := decode_or_none(str(path), path.read_bytes()))]
    starts = range(0, len(images), BATCH_SIZE)
    rows = [row for n in starts for row in embed(cached_model, images[n : n + BATCH_SIZE])]
    output = paths[0].parent / "out" / f"part-{paths[0].stem}.parquet"
    pq.write_table(make_table(rows), output, use_dictionary=False)  # few values repeat


def by_hand(folder: Path) -> None:
    gc.disable()
    # Loaded before the fork, so that the workers share them.
    importlib.import_module("pyarrow.parquet")
    Image.preinit()
    cached_model()
    (folder / "out").mkdir()
    paths = sorted(folder.glob("*.png"))
    tasks = [paths[n : n + FILES_PER_TASK] for n in range(0, len(paths), FILES_PER_TASK)]
    with open_pool() as pool:
        pool.map(embed_files, tasks, chunksize=1)


def with_pipeline(folder: Path, *, catches: bool) -> None:
    from map_reduce import Options, WholeFiles, origin, per_worker

    model = per_worker(load_model)
    options = Options(on_bad_record="fail" if catches else "skip:2%")
    with open_server() as server:
        files = server.read(WholeFiles(folder / "*.png", binary=True), options=options)
        if catches:
            images = files.map(lambda data: decode_or_none(origin().file, data)).filter(bool)
        else:
            images = files.map(lambda data: decode(origin().file, data))
        images.map_batches(partial(embed, model), size=BATCH_SIZE).save(folder / "out", "parquet")


def digest_of_vectors(folder: Path) -> str:
    import pyarrow.parquet as pq

    table = pq.read_table(sorted(folder.glob("part-*")))
    digest = hashlib.sha256(repr(table["name"].to_pylist()).encode())
    digest.update(table["vector"].combine_chunks().flatten().to_numpy().tobytes())
    return digest.hexdigest()[:16]


CONTENDERS: dict[str, Callable[[Path], None]] = {
    "by hand": by_hand,
    "pipeline that catches": partial(with_pipeline, catches=True),
    "pipeline": partial(with_pipeline, catches=False),
}

if __name__ == "__main__":
    contender, data = sys.argv[1:]
    CONTENDERS[contender](Path(data))
    measure.report_digest(partial(digest_of_vectors, Path(data, "out")))
