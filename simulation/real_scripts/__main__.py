"""``python -m simulation.real_scripts``: inject faults into real scripts, and check the rules."""

from __future__ import annotations

import argparse
import itertools
import os
import random
import shutil
import sys
import tempfile
import time
from pathlib import Path

from simulation.real_scripts.plan import draw_round
from simulation.real_scripts.run import ScriptRing

LONG_RUN_S = 60.0
"""Minimum ``--seconds`` for a long run, which includes the slow scenarios and repeats rounds."""


def main() -> int:
    """Run the command, and return its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m simulation.real_scripts",
        description="Run loops of real scripts on a ring of node processes on loopback, while the "
        "scripts are killed, stopped and cancelled.",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=25.0,
        help=f"below {LONG_RUN_S:g}, one short round; otherwise long ones begin for so long",
    )
    parser.add_argument("--seed", type=int, help="of the first round (default: a new one)")
    options = parser.parse_args()
    first = random.randrange(1 << 32) if options.seed is None else options.seed
    folder = Path(tempfile.mkdtemp(prefix="scripts-")).resolve()
    # Redirect the XDG directories, so that the run does not touch the user's own files.
    for name in ("STATE", "CACHE", "CONFIG", "DATA"):
        os.environ[f"XDG_{name}_HOME"] = str(folder / name.lower())
    if violations := _run(folder, first, options.seconds):
        print("FAILED:", *violations, f"The scripts and their logs are in {folder}.", sep="\n")
        return 1
    shutil.rmtree(folder)
    return 0


def _run(folder: Path, first_seed: int, seconds: float) -> list[str]:
    """Run rounds on one ring, and return the violations of the first round that fails."""
    ring = ScriptRing(folder, first_seed)
    is_long = seconds >= LONG_RUN_S
    deadline_s = time.monotonic() + (seconds if is_long else 0.0)
    (folder / "scripts").mkdir()
    with ring.cluster:
        for seed in itertools.count(first_seed):
            plans = draw_round(seed, folder / "scripts", is_long=is_long)
            start_s = time.monotonic()
            if violations := ring.play_round(plans):
                shutil.copy(ring.cluster.log_path, folder)
                replay = f"python -m simulation.real_scripts --seconds {seconds:g} --seed {seed}"
                return [*violations, f"To run the same scripts again: {replay}"]
            print(
                f"seed {seed}: {len(plans)} scripts in {time.monotonic() - start_s:.0f} s; no "
                "limit was exceeded, nothing is held, no result waited, and all answers are right",
                flush=True,
            )
            if time.monotonic() >= deadline_s:
                break
    return []


if __name__ == "__main__":
    sys.exit(main())
