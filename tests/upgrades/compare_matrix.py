"""Compares two versions on cases of the cost matrix (``benchmarks/matrix``).

Cases with the same cluster and the same use of the C extension run in one process. On an embedded
node, the newer version then repeats the cached cases on the older version's cache. The current
code first deletes the outdated entries, and can then repeat the calls of the first run.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

from matrix_cases import Case
from matrix_packages import PATHS, create_package
from release_runs import FIRST_RUN, SECOND_RUN, UPGRADED_RUN, excerpts
from releases import ROOT

from map_reduce.cache.folder_store import FolderStore

RUNNER = Path(__file__).with_name("run_matrix.py")


class Outcome(NamedTuple):
    """The outcome of one case with one version.

    Attributes:
        lines: describes each item or row of the result, in order.
        calls: the number of sampled items that a cached case has created.
        paths: the ``PATHS`` that the case has taken.
    """

    lines: list[str]
    error: str | None = None
    calls: int = 0
    paths: Sequence[str] = ()


def find_difference(old: Outcome, new: Outcome, *, is_ordered: bool = True) -> str | None:
    """Describe the first difference. Only a file format can reject a case's values."""
    if old.error and "cannot be written as" in old.error:
        return None
    if old.error or new.error:
        return f"old error: {old.error}\nnew error: {new.error}"
    if not is_ordered:
        old = old._replace(lines=sorted(old.lines))
        new = new._replace(lines=sorted(new.lines))
    for number, lines in enumerate(zip_longest(old.lines, new.lines, fillvalue="nothing")):
        if lines[0] != lines[1]:
            subject = "order" if sorted(old.lines) == sorted(new.lines) else "result"
            old_text, new_text = excerpts(*lines)
            return f"The {subject} differs at item {number}.\nold: {old_text}\nnew: {new_text}"
    if new.calls > old.calls:
        return f"The paid calls have increased from {old.calls} to {new.calls}."
    return None


def run_cases(package: Path, home: Path, cases: Sequence[Case]) -> list[Outcome]:
    environment = os.environ | {
        "PYTHONPATH": os.pathsep.join([str(package), str(ROOT / "benchmarks")]),
        "PYTHONDONTWRITEBYTECODE": "",
        "MAP_REDUCE_COMPILED": str(int(cases[0].is_compiled)),
        "PROBE_FOLDER": str(home / "probes"),
        "XDG_STATE_HOME": str(home / "state"),
        "XDG_CACHE_HOME": str(home / "cache"),
    }
    command = sys.executable, RUNNER
    process = subprocess.run(
        command, cwd=home, env=environment, input=json.dumps(cases), capture_output=True, text=True
    )
    outcomes = [Outcome(**json.loads(line)) for line in process.stdout.splitlines()]
    if process.returncode:
        case = cases[min(len(outcomes), len(cases) - 1)]
        raise RuntimeError(f"{case} has hung or crashed with {package.name}:\n{process.stderr}")
    return outcomes


def run_group(
    folder: Path, packages: Sequence[Path], cases: list[Case], is_current: bool
) -> Iterator[tuple[str, Case, Outcome, Outcome]]:
    """Yield each kind of run and case, with the outcomes of the older and the newer version."""
    cached = [case for case in cases if case.has_cache]
    homes = [Path(tempfile.mkdtemp(dir=folder)) for _ in packages]
    with ThreadPoolExecutor() as pool:
        old, new = pool.map(run_cases, packages, homes, [cases + cached] * 2)
    kinds = [FIRST_RUN] * len(cases) + [SECOND_RUN] * len(cached)
    yield from zip(kinds, cases + cached, old, new, strict=True)
    if cached and cases[0].cluster != "ring":
        expected = old[len(cases) :]
        store = FolderStore(homes[0] / "cache/map-reduce", limit_mb=1)
        if is_current and store.has_outdated():
            store.clear_outdated()
            expected = [one for case, one in zip(cases, old, strict=False) if case.has_cache]
        upgraded = run_cases(packages[1], homes[0], cached)
        for case, before, after in zip(cached, expected, upgraded, strict=True):
            yield UPGRADED_RUN, case, before, after


def check_matrix(
    folder: Path, old: str, new: str | None, cases: Sequence[Case], command: str
) -> bool:
    """Print the outcome of the cases, and return whether they have passed."""
    packages = [
        create_package(version, Path(tempfile.mkdtemp(dir=folder, prefix=prefix)))
        for version, prefix in ((old, "old-"), (new, "new-"))
    ]
    groups = defaultdict(list)
    for case in cases:
        groups[case.cluster, case.is_compiled].append(case)
    paths = Counter[str]()
    has_passed = True
    for (cluster, is_compiled), group in groups.items():
        language = "C" if is_compiled else "pure Python"
        print(f"Running {len(group)} cases of the matrix: {cluster}, {language}.", flush=True)
        for kind, case, before, after in run_group(folder, packages, group, new is None):
            paths.update(after.paths)
            paths["values that the release cannot save"] += before.error is not None
            paths["the release's cache"] += kind == UPGRADED_RUN and not after.calls
            if difference := find_difference(before, after, is_ordered=case.is_ordered):
                print(f"FAILED the {kind}. Repeat it with: {command} --case {case.number}")
                print(case, difference, sep="\n", flush=True)
                has_passed = False
    print("Runs that used", ", ".join(f"{path}: {count}" for path, count in sorted(paths.items())))
    if new is None and len(cases) > 1 and (unused := PATHS.keys() - paths.keys()):
        print(f"FAILED: no case has used {', '.join(sorted(unused))}. Try another seed.")
        has_passed = False
    return has_passed
