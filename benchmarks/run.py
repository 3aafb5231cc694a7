"""Start a benchmark so that it finds the modules of this folder.

    python benchmarks/run.py speed/word_count FILE --rounds 5

The benchmark replaces this process, with this folder in PYTHONPATH; the processes that it starts
inherit that. The top folder of the clone is not added, so ``map_reduce`` is the installed package.
``README.md`` lists the programs.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

BENCHMARKS = Path(__file__).resolve().parent
USAGE = "usage: python benchmarks/run.py FOLDER/PROGRAM [ARGUMENT ...]; see benchmarks/README.md"


def main(arguments: list[str]) -> None:
    if not arguments or arguments[0] in ("-h", "--help"):
        print(USAGE)
        return
    name, *options = arguments
    program = BENCHMARKS / f"{name.removesuffix('.py')}.py"
    if not program.is_file():
        sys.exit(f"There is no benchmark {name!r}.\n{USAGE}")
    folders = filter(None, [str(BENCHMARKS), os.environ.get("PYTHONPATH")])
    env = {**os.environ, "PYTHONPATH": os.pathsep.join(folders)}
    os.execve(sys.executable, [sys.executable, str(program), *options], env)


if __name__ == "__main__":
    main(sys.argv[1:])
