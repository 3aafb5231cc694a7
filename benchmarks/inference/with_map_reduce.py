"""The programs of the guide "Run a model"."""

from __future__ import annotations

from typing import Any

from inference.events import record_event
from inference.real import Model
from inference.workload import Workload, restore_order
from map_reduce import Options, ServerInterface, on_gpu, per_worker


def run(load: Workload, *, is_marked: bool) -> None:
    """If the model's function is not marked, one worker has the GPU and does everything."""

    @per_worker
    def model() -> Model:
        return load.load_model()

    def predict(values: list[Any]) -> list[Any]:
        batches = [load.functions.stack(values)] if load.work == "images" else values
        waits = [model().launch(batch) for batch in batches]
        vectors = [wait() for wait in waits]
        record_event(sum(map(len, vectors)))
        return vectors

    embed = on_gpu(predict) if is_marked else predict

    def embed_images(images: list[Any]) -> Any:
        return embed(images)[0]

    def embed_texts(texts: list[str]) -> Any:
        indexes, batches = zip(*load.batch_texts(texts), strict=True)
        return restore_order([*indexes], embed([*batches]))

    with ServerInterface("embedded", slots=load.workers, quiet=True) as server:
        rows = server.read(load.source, options=Options(gpus_per_worker=0 if is_marked else 1))
        if load.work == "images":
            rows = rows.map(lambda row: {"id": row["id"], "value": load.decode(row["value"])})
        function = embed_images if load.work == "images" else embed_texts
        rows = rows.with_column("vector", function, "value", batch_size=load.window)
        rows.select("id", "vector").save(load.target)
        record_event()
