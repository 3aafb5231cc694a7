"""Runs programs with releases and with the current code, for ``scripts/suites/releases``."""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby, islice
from pathlib import Path
from typing import NamedTuple

import pytest
from accepted_differences import ACCEPTED, Accepted
from compare_matrix import check_matrix
from matrix_cases import QUICK_OPERATIONS, Case, draw_cases
from plain_programs import PLAIN_PROGRAMS, find_break
from random_programs import draw_program
from release_runs import (
    FIRST_RUN,
    UPGRADED_RUN,
    Difference,
    Installation,
    excerpts,
    find_differences,
    find_error,
)
from releases import LAST_RELEASE, check_out, parse_version, read_version, releases_since

RELEASES = releases_since("0.4.0")
"""The releases that can run the programs. The last one is the default."""

SHOWN_PROGRAMS_MAX = 5
SHOWN_DIFFERENCES_MAX = 6


class Comparison(NamedTuple):
    """The result of a comparison with one older version.

    Attributes:
        breaks: the differences that are not accepted.
        completed: the number of programs that the older version ran without an error.
    """

    old: str
    breaks: list[Difference]
    accepted: list[Difference]
    completed: int


def compare(
    folder: Path, olds: Sequence[str], new: str | None, seeds: Sequence[int]
) -> list[Comparison]:
    """Compare each old commit with ``new``, or with the current code if ``new`` is None."""
    newest = read_version(new, folder)
    rules = {old: select_accepted(read_version(old, folder), newest) for old in olds}

    with ThreadPoolExecutor() as pool:
        fresh = pool.submit(Installation(folder, new).run_twice, seeds)
        upgrades = {
            old: pool.submit(Installation(folder, old).run_and_upgrade, seeds, new) for old in olds
        }

    comparisons = []
    for old in olds:
        version = read_version(old, folder)
        old_runs, upgraded = upgrades[old].result()
        completed = sum(not find_error(old_runs[seed, FIRST_RUN]) for seed in seeds)
        comparison = Comparison(old, [], [], completed)
        for difference in find_differences(old_runs, fresh.result() | upgraded):
            if new is None and not is_promised(version, difference):
                continue
            is_accepted = any(one.rule(difference) for one in rules[old])
            (comparison.accepted if is_accepted else comparison.breaks).append(difference)
        comparisons.append(comparison)
    return comparisons


def select_accepted(old: tuple[int, ...], new: tuple[int, ...]) -> list[Accepted]:
    return [one for one in ACCEPTED if old < parse_version(one.version) <= new]


def is_promised(old: tuple[int, ...], difference: Difference) -> bool:
    """Return whether this code must behave like that version. Old ones only have paid results."""
    is_about_calls = difference.subject == "paid calls" or difference.old is None
    return old >= parse_version(LAST_RELEASE) or (difference.run == UPGRADED_RUN and is_about_calls)


def describe_breaks(comparison: Comparison, new: str | None) -> str:
    """Describe the first few incompatible programs in full, and list every failing seed."""
    ordered = sorted(comparison.breaks, key=lambda one: one.seed)
    by_seed = {seed: list(group) for seed, group in groupby(ordered, lambda one: one.seed)}
    command = format_command(comparison.old, new)
    lines = []
    for seed, differences in list(by_seed.items())[:SHOWN_PROGRAMS_MAX]:
        lines += [f"FAILED seed {seed}. Repeat it with: {command} --seed {seed}", ""]
        lines.append(draw_program(seed))
        for one in differences[:SHOWN_DIFFERENCES_MAX]:
            old_text, new_text = excerpts(one.old or "no error", one.new or "nothing")
            lines.append(f"# {one.run}, {one.label}, at {one.source[:60]}")
            lines += [f"#   old: {old_text}", f"#   new: {new_text}"]
        lines.append("")
    lines.append(f"These seeds show a break since {comparison.old}: {' '.join(map(str, by_seed))}")
    return "\n".join(lines)


def check_random_programs(
    folder: Path, olds: Sequence[str], new: str | None, seeds: Sequence[int]
) -> bool:
    """Print the outcome of the random programs, and return whether they have passed."""
    print(f"Running the programs of the seeds {seeds[0]} to {seeds[-1]}.", flush=True)
    has_passed = True
    for comparison in compare(folder, olds, new, seeds):
        print(
            f"{comparison.old} has run {comparison.completed} of {len(seeds)} programs without an "
            f"error. {len(comparison.accepted)} differences are accepted, and "
            f"{len(comparison.breaks)} are not."
        )
        if comparison.breaks:
            print(describe_breaks(comparison, new))
            has_passed = False
        if comparison.completed < len(seeds) // 2:
            print("FAILED: too few programs work with the release. Run one to see its error.")
            has_passed = False
    return has_passed


def check_plain_programs(folder: Path, old: str, new: str | None, names: Sequence[str]) -> bool:
    """Print the outcome of the plain programs, and return whether they have passed."""
    for version in filter(None, (old, new)):
        check_out(version, folder)  # Check out once, before the threads start.
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        breaks = {
            name: pool.submit(find_break, folder, PLAIN_PROGRAMS[name], old, new) for name in names
        }
    has_passed = True
    for name, found in breaks.items():
        if description := found.result():
            print(f"FAILED {name}. Repeat it with: {format_command(old, new)} --plain {name}")
            print(description)
            has_passed = False
        else:
            print(f"{name} prints the same as with {old}.")
    return has_passed


def format_command(old: str, new: str | None) -> str:
    return f"scripts/suites/releases --old {old}{f' --new {new}' if new else ''}"


def select_programs(arguments: argparse.Namespace) -> tuple[Sequence[int], Sequence[str]]:
    """Return the seeds of the random programs, and the names of the plain ones."""
    if arguments.case is not None or (arguments.matrix and arguments.programs is None):
        return [], arguments.plain or []
    if arguments.plain:
        return [], arguments.plain
    if arguments.seed is not None and arguments.programs is None:
        return [arguments.seed], []
    first = int.from_bytes(os.urandom(3), "big") if arguments.seed is None else arguments.seed
    count = 30 if arguments.programs is None else arguments.programs
    return range(first, first + count), list(PLAIN_PROGRAMS)


def select_cases(arguments: argparse.Namespace) -> list[Case]:
    if arguments.case is None and not arguments.matrix:
        return []
    cases = draw_cases(arguments.seed or 0)
    if arguments.case is not None:
        return [list(cases)[arguments.case]]
    return list(cases if arguments.matrix == "all" else islice(cases, len(QUICK_OPERATIONS)))


def main() -> int:
    parser = argparse.ArgumentParser("scripts/suites/releases")
    parser.add_argument("--old", action="append")
    parser.add_argument("--new")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--programs", type=int)
    parser.add_argument("--plain", action="append", choices=PLAIN_PROGRAMS)
    parser.add_argument("--matrix", choices=["quick", "all"])
    parser.add_argument("--case", type=int)
    parser.add_argument("--print", action="store_true")
    arguments = parser.parse_args()
    seeds, names = select_programs(arguments)
    cases = select_cases(arguments)
    if arguments.print:
        print(*map(draw_program, seeds), *cases, sep="\n")
        return 0

    olds = RELEASES if arguments.old == ["all"] else arguments.old or RELEASES[-1:]
    for name in [name for name in os.environ if name.startswith("MR_")]:
        del os.environ[name]  # Otherwise, all versions could share MR_CACHE_FOLDER.
    # Old releases run without the C extension, and cache keys can depend on its presence.
    os.environ["MAP_REDUCE_COMPILED"] = "0"
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        try:
            passed = [check_plain_programs(folder, olds[-1], arguments.new, names)]
            if seeds:
                passed.append(check_random_programs(folder, olds, arguments.new, seeds))
            if cases:
                command = f"{format_command(olds[-1], arguments.new)} --seed {arguments.seed or 0}"
                passed.append(check_matrix(folder, olds[-1], arguments.new, cases, command))
        except pytest.skip.Exception as reason:
            print(f"FAILED: the versions cannot be compared, because {reason}")
            return 1
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
