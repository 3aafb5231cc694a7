"""Runs random programs with two commits, and finds the differences in their output.

Each version runs all programs in one process, with an empty cache. A second process then reruns the
programs that use a cache. Finally, the newer version runs them in the older version's folder, to
simulate an upgrade. The current code first deletes the outdated entries, so that run is compared
with a run of the older version after the same deletion.
"""

from __future__ import annotations

import json
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from random_programs import draw_program, uses_cache
from releases import Versions

RUNNER = Path(__file__).with_name("run_programs.py")

FIRST_RUN, SECOND_RUN, UPGRADED_RUN = "first run", "second run", "run on the release's cache"
COSTS = ("paid calls", "runs from the start")
"""The observations whose values are allowed to decrease in a newer version."""

Observations = dict[str, str]
"""One run's output, keyed by labels such as ``line 12, items``."""

Runs = dict[tuple[int, str], Observations]
"""The runs of one version, by seed and kind of run."""


class Difference(NamedTuple):
    """An observation that differs between two versions. ``old`` is None for a new error."""

    seed: int
    run: str
    label: str
    old: str | None
    new: str | None

    @property
    def line(self) -> int:
        return int(self.label.partition(",")[0].removeprefix("line "))

    @property
    def source(self) -> str:
        """The source line that produced the observation."""
        return draw_program(self.seed).splitlines()[self.line - 1].strip()

    @property
    def subject(self) -> str:
        return self.label.partition(", ")[2]


class Installation:
    """A simulated user's folder and cache for one commit. None means the current code."""

    def __init__(self, folder: Path, commit: str | None) -> None:
        self.commit = commit
        self.versions = Versions(Path(tempfile.mkdtemp(dir=folder)))

    def run_twice(self, seeds: Sequence[int]) -> Runs:
        return self.run(self.commit, seeds, FIRST_RUN) | self.run(self.commit, seeds, SECOND_RUN)

    def run_and_upgrade(self, seeds: Sequence[int], new: str | None) -> tuple[Runs, Runs]:
        old = self.run_twice(seeds)
        if new is None:
            self.versions.clear_outdated()
            old |= self.run(self.commit, seeds, UPGRADED_RUN)
            self.versions.clear_outdated()
        return old, self.run(new, seeds, UPGRADED_RUN)

    def run(self, commit: str | None, seeds: Sequence[int], kind: str) -> Runs:
        """Run programs in one process. Reruns skip the programs that use no cache."""
        names = {}
        for seed in seeds:
            program = draw_program(seed)
            if kind == FIRST_RUN or uses_cache(program):
                names[seed] = f"program_{seed}.py"
                (self.versions.home / names[seed]).write_text(program, encoding="utf-8")
        if not names:
            return {}
        results = self.versions.folder / "results.jsonl"
        results.write_text("")
        arguments = str(RUNNER), str(results), *names.values()
        with self.versions.start(commit, *arguments, errors=subprocess.STDOUT) as process:
            try:
                output, _ = process.communicate()
            finally:
                process.kill()
        lines = results.read_text().splitlines()
        if len(lines) < len(names):
            seed = list(names)[len(lines)]
            raise RuntimeError(
                f"The {kind} of seed {seed} has hung or crashed with {commit or 'this code'}:\n"
                f"{output}\n{draw_program(seed)}"
            )
        return {(seed, kind): json.loads(line) for seed, line in zip(names, lines, strict=True)}


def excerpts(old: str, new: str) -> list[str]:
    """Return excerpts of two strings around their first difference."""
    equal = takewhile(lambda pair: pair[0] == pair[1], zip(old, new, strict=False))
    start = max(0, len(list(equal)) - 80)
    return ["…" * (start > 0) + text[start : start + 400] for text in (old, new)]


def find_error(observations: Observations) -> str | None:
    """Return the label of the error that aborted a run, or None."""
    return next((label for label in observations if label.endswith(", error")), None)


def find_differences(old_runs: Runs, new_runs: Runs) -> Iterator[Difference]:
    """Yield the differences from the older version's output, up to that version's first error."""
    for (seed, kind), new in new_runs.items():
        old = old_runs[seed, kind if (seed, kind) in old_runs else SECOND_RUN]
        error = find_error(new)
        for label, text in old.items():
            if label == find_error(old):
                continue
            if label not in new and error:
                yield Difference(seed, kind, error, None, new[error])
                break
            difference = Difference(seed, kind, label, text, new.get(label))
            if difference.subject in COSTS and label in new:
                if int(new[label]) > int(text):
                    yield difference
            elif difference.new != text:
                yield difference
