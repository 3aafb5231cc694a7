"""Run one job of the suite with one contender. This is the process that is timed.

    python benchmarks/run.py suite/contender MODULE WORKLOAD DATA FOLDER

``run`` of the module returns a dict, or None if it has written files. The time to leave the answer
in FOLDER for comparison does not count.
"""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

from lib import measure
from suite import answers
from suite.workloads import WORKLOADS


def main(module: str, name: str, data: str, folder: str) -> None:
    run = importlib.import_module(f"suite.{module}").run
    output = Path(folder, "output")
    result = run(name, Path(data, WORKLOADS[name].input), output)

    def save() -> str:
        answers.save(answers.digest_of_parts(output) if result is None else result, Path(folder))
        return "saved"

    measure.report_digest(save)


if __name__ == "__main__":
    main(*sys.argv[1:])
