"""The names of the jobs and of the contenders."""

from __future__ import annotations

PROGRAMS = (
    "nested_json",
    "partitioned_log",
    "clean_csv",
    "wide_table",
    "tokens",
    "embeddings",
    "thumbnails",
    "small_files",
    "pydantic_models",
    "data_frame",
    "per_group",
    "inferred_csv",
)

MODULES = {
    "loop": "etl.with_loops",
    "pool": "etl.with_pool",
    "daft": "etl.with_daft",
    "datasets": "etl.with_datasets",
    "other": "etl.with_map_reduce",
    "embedded": "etl.with_map_reduce",
    "inline": "etl.with_map_reduce",
}
PEERS = ("daft", "datasets")


def implements(contender: str, program: str) -> bool:
    # Datasets can neither write partitions nor group rows.
    return contender != "datasets" or program not in ("partitioned_log", "per_group")
