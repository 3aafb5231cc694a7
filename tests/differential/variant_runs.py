"""Runs programs under the settings that must not change their results."""

from __future__ import annotations

import os
import pickle
import random
import subprocess
import sys
import threading
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

from small_package import SmallPackage

PROGRAM_S_MAX = 100

PRELOADED_MODULES = "asyncio,csv,pandas,pyarrow.compute,pyarrow.parquet"
"""Each job has new workers, which would otherwise spend half of their time on these imports."""


class Variant(NamedTuple):
    """One way to run a pipeline.

    Attributes:
        workers: the number of worker processes, or 0 for inline mode.
        broadcasts: whether a small side of a join is broadcast instead of shuffled.
        prunes: whether the planner can omit unused columns.
        skips: whether bad records would be skipped. There are none, but the plan changes.
        persists, branches: whether the program gets an additional ``persist()``, or a branch.
    """

    workers: int = 0
    compiled: bool = True
    broadcasts: bool = True
    prunes: bool = True
    spills: bool = False
    cached: bool = False
    skips: bool = False
    persists: bool = False
    branches: bool = False


SETTINGS = {
    "workers": (0, 1, 4),
    "broadcasts": (True, False, False),
    "spills": (True, True, False),
    "cached": (True, False, False),
}
"""The values that are dealt to the three variants of a case."""

OBSTACLES = {"compiled": False, "prunes": False, "skips": True, "persists": True, "branches": True}
"""The settings that disable optimizations. The second and third variant share them."""


def draw_variants(chance: random.Random) -> list[Variant]:
    """Return three variants that together have every value of every setting."""
    variants: list[dict[str, Any]] = [{}, {}, {}]
    for name, values in SETTINGS.items():
        for variant, value in zip(variants, chance.sample(values, 3), strict=True):
            variant[name] = value
    for name, value in OBSTACLES.items():
        chance.choice(variants[1:])[name] = value
    return [Variant(**variant) for variant in variants]


class ProgramError(Exception):
    """A program raised an exception, crashed or timed out."""


class VariantRunner:
    """Owns two processes that run programs: one with the C extension, and one without.

    Attributes:
        paths: for each probe, the number of runs with worker processes in which it fired.
    """

    def __init__(self, package: SmallPackage) -> None:
        self.paths: Counter[str] = Counter()
        self._package = package
        self._processes: dict[bool, subprocess.Popen[bytes]] = {}

    def run(self, program: str, variant: Variant) -> Any:
        """Return a program's ``result``, or raise :class:`ProgramError`."""
        if variant.compiled not in self._processes:
            self._processes[variant.compiled] = self._start(variant.compiled)
        process = self._processes[variant.compiled]
        self._package.set_spilling(variant.spills)
        request = variant.workers, program, variant.broadcasts, variant.prunes
        watchdog = threading.Timer(PROGRAM_S_MAX, process.kill)
        watchdog.start()
        try:
            pickle.dump(request, process.stdin)
            process.stdin.flush()
            result, error = pickle.load(process.stdout)
        except (EOFError, BrokenPipeError):
            self._processes.pop(variant.compiled).communicate()
            raise ProgramError(f"the script crashed, or ran for {PROGRAM_S_MAX} s") from None
        finally:
            watchdog.cancel()
        paths = self._package.take_paths()
        if variant.workers:
            self.paths.update(paths)
        if error:
            raise ProgramError(error)
        return result

    def close(self) -> None:
        while self._processes:
            _, process = self._processes.popitem()
            process.communicate(timeout=PROGRAM_S_MAX)

    def _start(self, compiled: bool) -> subprocess.Popen[bytes]:
        folder = self._package.folder
        environment = {
            name: value
            for name, value in os.environ.items()
            # Without bytecode files, each worker would compile the modules that it imports.
            if not name.startswith("MR_") and name != "PYTHONDONTWRITEBYTECODE"
        }
        environment.update(
            PYTHONPATH=str(folder),
            PYTHONHASHSEED="0",
            MAP_REDUCE_COMPILED=str(int(compiled)),
            MAP_REDUCE_PRELOAD=PRELOADED_MODULES,
            MR_CACHE_FOLDER=str(folder / "cache"),
            XDG_STATE_HOME=str(folder / "state"),
        )
        command = [sys.executable, Path(__file__).with_name("program_runner.py")]
        pipe = subprocess.PIPE
        return subprocess.Popen(command, stdin=pipe, stdout=pipe, cwd=folder, env=environment)
