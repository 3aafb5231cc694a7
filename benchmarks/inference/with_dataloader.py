"""A tuned ``DataLoader``: pinned batches, the GPU one batch ahead, and threads that save."""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy
import pyarrow.parquet
import torch

from inference.events import record_event
from inference.workload import Workload, restore_order

FILE_BYTES = 16 << 20
SAVING_THREADS = 3


class Windows:
    """A dataset, in which each item is a list of batches, with the indexes of their rows."""

    def __init__(self, load: Workload) -> None:
        self._load = load
        self._values = pyarrow.parquet.read_table(load.source)["value"]

    def __len__(self) -> int:
        return -(-len(self._values) // self._load.window)

    def __getitem__(self, number: int) -> list[tuple[Any, Any]]:
        load = self._load
        values = self._values.slice(number * load.window, load.window).to_pylist()
        if load.work == "texts":
            return [(numpy.array(at), batch) for at, batch in load.batch_texts(values)]
        return [(numpy.arange(len(values)), load.functions.stack([*map(load.decode, values)]))]


def iter_vectors(load: Workload) -> Iterator[Any]:
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    loader = torch.utils.data.DataLoader(
        Windows(load), batch_size=None, num_workers=load.workers, pin_memory=load.device == "cuda"
    )
    # The workers start here, so they decode while the model loads.
    windows = iter(loader)
    model = load.load_model()
    running: list[tuple[Any, Any]] = []
    for window in windows:
        previous, running = running, [(at, model.launch(batch)) for at, batch in window]
        if previous:
            yield finish(previous)
    yield finish(running)


def finish(running: list[tuple[Any, Any]]) -> Any:
    vectors = restore_order([at.numpy() for at, _ in running], [wait() for _, wait in running])
    record_event(len(vectors))
    return vectors


def save(load: Workload, first_id: int, parts: list[Any]) -> None:
    rows = numpy.concatenate(parts)
    vectors = pyarrow.FixedSizeListArray.from_arrays(rows.reshape(-1), rows.shape[1])
    table = pyarrow.table({"id": numpy.arange(first_id, first_id + len(rows)), "vector": vectors})
    pyarrow.parquet.write_table(table, load.target / f"{first_id:09}.parquet", use_dictionary=False)


def run(load: Workload) -> None:
    load.target.mkdir()
    saves, parts, first_id = [], [], 0
    with ThreadPoolExecutor(SAVING_THREADS) as threads:
        for vectors in iter_vectors(load):
            parts.append(vectors)
            if sum(part.nbytes for part in parts) >= FILE_BYTES:
                saves.append(threads.submit(save, load, first_id, parts))
                first_id, parts = first_id + sum(map(len, parts)), []
        if parts:
            save(load, first_id, parts)
    for future in saves:
        future.result()
    record_event()
