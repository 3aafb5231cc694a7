"""Compares random pipelines with plain loops. ``scripts/suites/differential`` has the usage."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from exact_values import describe_difference
from random_tables import draw_runs
from small_package import PACKAGE, PROBES, SmallPackage
from table_cases import Case, Table
from table_programs import write_program
from variant_runs import ProgramError, Variant, VariantRunner

CASES_FOR_ALL_PATHS = 40
"""A round with at least this many cases fails unless all probes have fired."""

FAILURES_MAX = 10


class MismatchError(Exception):
    """A program has failed, or has given a wrong result. The message shows the program."""


class Comparison:
    """Checks cases with a small copy of the package. It is the ``Library`` of its cases."""

    def __init__(self, runner: VariantRunner, folder: Path, *, is_verbose: bool = False) -> None:
        self.runner = runner
        self.runs = 0
        self._folder = folder
        self._is_verbose = is_verbose

    def check_case(self, seed: int) -> None:
        """Run all variants of a case, and raise :class:`MismatchError` at the first wrong one."""
        folder = self._folder / f"case-{seed}"
        folder.mkdir()
        case = Case(seed, folder, self)
        for variant, program, action, role in draw_runs(case):
            check = partial(
                describe_difference,
                expected=action.expected,
                is_ordered=action.is_ordered,
                orders_columns=case.orders_columns,
            )
            self._run(program, variant, check, role)
        if not self._is_verbose:
            shutil.rmtree(folder)

    def observe(self, case: Case, table: Table, check: Callable[[list[Any]], str | None]) -> None:
        program = write_program(case, table, f"{table.name}.collect()")
        table.items = self._run(program, Variant(), check, "the reference run for a seed")
        table.is_observed = True

    def prepare(self, case: Case, table: Table, action: str) -> None:
        program = write_program(case, table, f"{table.name}.{action}")
        self._run(program, Variant(), lambda _: None, "the run that writes an input")

    def _run(
        self,
        program: str,
        variant: Variant,
        check: Callable[[Any], str | None],
        role: str,
    ) -> Any:
        description = f"# {role}, with {variant}\n{program}"
        if self._is_verbose:
            print(description)
        self.runs += 1
        try:
            result = self.runner.run(program, variant)
        except ProgramError as error:
            raise MismatchError(f"{description}\n{error}") from None
        if difference := check(result):
            raise MismatchError(f"{description}\n{difference}")
        return result


@contextlib.contextmanager
def open_comparison(
    folder: Path, package: Path = PACKAGE, *, is_verbose: bool = False
) -> Iterator[Comparison]:
    with contextlib.closing(VariantRunner(SmallPackage(folder / "package", package))) as runner:
        yield Comparison(runner, folder, is_verbose=is_verbose)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/suites/differential")
    parser.add_argument("--seed", type=int)
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--cases", type=int)
    length.add_argument("--seconds", type=float)
    parser.add_argument("--package", type=Path, default=PACKAGE)
    parser.add_argument("--keep", type=Path)
    return parser.parse_args()


def iter_seeds(first: int, cases: int | None, seconds: float) -> Iterator[int]:
    if cases is not None:
        return iter(range(first, first + cases))
    end_s = time.monotonic() + seconds
    return itertools.takewhile(lambda _: time.monotonic() < end_s, itertools.count(first))


def run_round(comparison: Comparison, seeds: Iterator[int]) -> bool:
    """Check cases, print a report, and return whether all is well."""
    started_s = time.monotonic()
    cases = 0
    failed = []
    for seed in seeds:
        cases += 1
        try:
            comparison.check_case(seed)
        except MismatchError as error:
            print(f"FAILED: seed {seed}\n{error}")
            print(f"To reproduce: scripts/suites/differential --seed {seed}\n", flush=True)
            failed.append(seed)
        if len(failed) == FAILURES_MAX:
            break
    print(f"{cases} cases with {comparison.runs} runs in {time.monotonic() - started_s:.0f} s")
    paths = comparison.runner.paths
    for name in PROBES:
        print(f"{paths[name]:8} runs with workers had: {name}")
    missing = [name for name in PROBES if not paths[name] and cases >= CASES_FOR_ALL_PATHS]
    if missing:
        print(f"FAILED: no case took these paths: {', '.join(missing)}")
    if failed:
        print(f"FAILED: seeds {', '.join(map(str, failed))}")
    return not (failed or missing)


def main() -> int:
    arguments = parse_arguments()
    is_single = arguments.seed is not None and not (arguments.cases or arguments.seconds)
    first = random.randrange(10**9) if arguments.seed is None else arguments.seed
    print(f"The first seed is {first}.", flush=True)
    seeds = iter_seeds(first, 1 if is_single else arguments.cases, arguments.seconds or 60)
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(arguments.keep or temporary).resolve()
        with open_comparison(folder, arguments.package, is_verbose=is_single) as comparison:
            return 0 if run_round(comparison, seeds) else 1


if __name__ == "__main__":
    sys.exit(main())
