"""``python -m simulation.real_loads``: kill processes during loads into a SQLite file."""

from __future__ import annotations

import argparse
import os
import random
import sys
import tempfile

from simulation.real_loads.run import BrokenLoadError, run_loads

LOAD_S = 2.5
"""The usual duration of a load and its recovery, which converts ``--seconds`` to a count."""


def main() -> int:
    """Run the command, and return its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m simulation.real_loads",
        description="Load a SQLite table from a ring of node processes on loopback, while a "
        "worker, a node or the script is killed.",
    )
    parser.add_argument(
        "--seconds", type=float, default=25.0, help=f"runs one load for every {LOAD_S:g} seconds"
    )
    parser.add_argument("--seed", type=int, help="of the faults (default: a new one)")
    options = parser.parse_args()
    seed = random.randrange(1 << 32) if options.seed is None else options.seed
    count = max(1, round(options.seconds / LOAD_S))
    with tempfile.TemporaryDirectory(prefix="loads-") as folder:
        # Redirect the XDG directories, so that the run does not touch the user's own files.
        for name in ("STATE", "CACHE", "CONFIG", "DATA"):
            os.environ[f"XDG_{name}_HOME"] = os.path.join(folder, name.lower())
        try:
            for outcome in run_loads(f"sqlite:///{folder}/loads.db", count, seed):
                print(f"seed {seed}: {outcome}", flush=True)
        except BrokenLoadError as error:
            print(f"FAILED with seed {seed}: {error}")
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
