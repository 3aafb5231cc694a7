"""The questions with dask.bag, which has the settings of the classic programs.

In a join, each partition reads the right table, which is faster than sending that table to it.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

from classics.with_dask import lines, reduce_by_key
from table_jobs import functions
from table_jobs.folds import FOLDS
from table_jobs.questions import FILES, GROUPINGS, JOINS


def run(name: str, data: Path, output: Path) -> None:
    # One function computes and saves a partition, so that Dask builds no list of its rows.
    def save_joined(left: Iterable[str]) -> list[str]:
        return functions.save_rows(name, output, functions.join_lines(name, data, left))

    def save_groups(groups: Iterable[tuple[Any, Any]]) -> list[str]:
        return functions.save_rows(name, output, functions.finish_groups(name, groups))

    if name in JOINS:
        lines(data / FILES["left"]).map_partitions(save_joined).compute()
    else:
        fold = FOLDS[name]
        pairs = lines(data / FILES[GROUPINGS[name].table]).map_partitions(fold.to_pairs)
        reduce_by_key(pairs, fold.merge).map_partitions(save_groups).compute()
