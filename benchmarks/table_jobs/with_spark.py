"""The questions with the RDDs of PySpark, which has the settings of the classic programs.

In a join, each partition reads the right table, which is faster than a shuffle or a broadcast.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

from classics.with_spark import connect, lines
from table_jobs import functions
from table_jobs.folds import FOLDS
from table_jobs.questions import FILES, GROUPINGS, JOINS


def run(name: str, data: Path, output: Path) -> None:
    with connect() as spark:
        if name in JOINS:
            left = lines(spark, data / FILES["left"])
            rows = left.mapPartitions(partial(functions.join_lines, name, data))
        else:
            fold = FOLDS[name]
            pairs = lines(spark, data / FILES[GROUPINGS[name].table]).mapPartitions(fold.to_pairs)
            # The default partition function hashes tuples in Python. The built-in one is consistent
            # across workers for these keys, because Spark sets PYTHONHASHSEED.
            groups = pairs.reduceByKey(fold.merge, partitionFunc=hash)
            rows = groups.mapPartitions(partial(functions.finish_groups, name))
        rows.mapPartitions(partial(functions.save_rows, name, output)).collect()
