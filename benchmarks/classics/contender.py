"""Run one program with one implementation. This is the process that is timed.

python benchmarks/run.py classics/contender IMPLEMENTATION PROGRAM INPUT RESULT_FILE
"""

from __future__ import annotations

import pickle
import sys
from importlib import import_module
from pathlib import Path

from lib import measure


def run(implementation: str, program: str, path: Path) -> object:
    """Import only what the implementation needs, since imports are part of the measured time."""
    module = import_module(f"classics.with_{implementation}")
    function = getattr(module, program)
    if implementation == "map_reduce":
        from map_reduce import ServerInterface

        # The server uses the benchmark's ring if one is running, and an embedded node otherwise.
        with ServerInterface(quiet=True, progress=False) as server:
            return function(server, path)
    if implementation == "spark":
        with module.connect() as spark:
            return function(spark, path)
    return function(path)


def main(implementation: str, program: str, path: str, result_file: str) -> None:
    result = run(implementation, program, Path(path))

    def save() -> str:
        Path(result_file).write_bytes(pickle.dumps(result))
        # No digest is needed, because the runner compares the saved result of every run.
        return ""

    measure.report_digest(save)


if __name__ == "__main__":
    main(*sys.argv[1:])
