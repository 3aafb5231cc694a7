"""Runs programs sequentially in this process, with the library version on ``sys.path``.

    python run_programs.py RESULTS PROGRAM...

For each finished program, one JSON line is written to RESULTS, which maps labels to observations.
"""

from __future__ import annotations

import faulthandler
import io
import json
import runpy
import sys
import traceback
import warnings
from contextlib import redirect_stdout
from pathlib import Path

PROGRAM_S_MAX = 300
ADDRESS_SPACE_BYTES_MAX = 16 << 30


def limit_memory() -> None:
    """Make huge allocations fail in this process and its workers, even if Linux overcommits.

    A random program can multiply a string by three billion, which would exhaust the machine.
    """
    if sys.platform == "linux":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_AS)
        if soft == resource.RLIM_INFINITY:
            resource.setrlimit(resource.RLIMIT_AS, (ADDRESS_SPACE_BYTES_MAX, hard))


def observe(program: str) -> dict[str, str]:
    with redirect_stdout(io.StringIO()) as output:
        try:
            runpy.run_path(program, run_name="__main__")
        except Exception as error:  # noqa: BLE001
            frames = traceback.extract_tb(error.__traceback__)
            line = next((frame.lineno for frame in frames if frame.filename == program), 0)
            print(f"line {line}, error: {type(error).__name__} {str(error)[:400]!r}")
    return dict(line.split(": ", 1) for line in output.getvalue().splitlines())


if __name__ == "__main__":
    limit_memory()
    sys.path.append(str(Path(__file__).parents[1] / "support"))
    warnings.simplefilter("ignore")  # New warnings do not count as breaking changes.
    with open(sys.argv[1], "w", buffering=1) as results:
        for path in sys.argv[2:]:
            faulthandler.dump_traceback_later(PROGRAM_S_MAX, exit=True)
            print(json.dumps(observe(path)), file=results)
