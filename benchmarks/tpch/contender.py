"""Run one query of TPC-H with one contender. This is the process that is timed.

python benchmarks/run.py tpch/contender CONTENDER NUMBER TABLES ANSWER_FILE
"""

from __future__ import annotations

import hashlib
import pickle
import sys
from pathlib import Path

from lib import measure
from tpch.data import Answer

CONTENDERS = ("loop", "named", "unnamed", "duckdb")


def run(contender: str, number: int, tables: Path) -> Answer:
    """Import only what the contender needs, since its time includes that."""
    if contender == "loop":
        from tpch import with_loops

        return with_loops.run(number, tables)
    if contender == "pool":  # it has only some queries, so it is none of CONTENDERS
        from tpch import with_pool

        return with_pool.run(number, tables)
    if contender == "duckdb":
        from tpch import with_duckdb

        return with_duckdb.run(number, tables)
    from map_reduce import ServerInterface
    from tpch import with_pipelines

    with ServerInterface(quiet=True, progress=False) as server:
        table = with_pipelines.open_tables(server, tables, uses_column_names=contender == "named")
        return with_pipelines.answer(number, table)


def main(contender: str, number: str, tables: str, answer_file: str) -> None:
    answer = run(contender, int(number), Path(tables))

    def save() -> str:
        Path(answer_file).write_bytes(pickle.dumps(answer))
        return hashlib.sha256(repr(answer).encode()).hexdigest()

    measure.report_digest(save)


if __name__ == "__main__":
    main(*sys.argv[1:])
