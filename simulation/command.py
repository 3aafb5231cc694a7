"""The command line that all simulators share, which runs many seeds or replays a single one.

A simulator generates a *plan* from a seed and runs it. A :class:`Case` holds a plan, the function
that runs it, and the command that reproduces it. A plan is a sequence of events (``acts``), so a
failing plan can be shrunk by removing events.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic, Protocol, TypeVar

from map_reduce.testing.virtual_cluster.plan import shrink
from simulation.verdict import Verdict


class Plan(Protocol):
    """The events of a simulated run, generated from its seed."""

    @property
    def acts(self) -> Sequence[object]: ...

    def keeping(self: P, numbers: Iterable[int]) -> P:
        """Return a copy of the plan that has only the events with these indexes."""


P = TypeVar("P", bound=Plan)


@dataclass(frozen=True)
class Case(Generic[P]):
    """A plan, the function that runs all or part of it, and the command that reproduces it."""

    replay_command: str
    plan: P
    run: Callable[[P], Verdict]


def parser(
    command: str, description: str, mutants: Collection[str] = ()
) -> argparse.ArgumentParser:
    """Return a parser for the common flags, plus ``--mutant`` and ``--table`` given mutants."""
    flags = argparse.ArgumentParser(prog=command, description=description)
    flags.add_argument("--seed", type=at_least(0), default=0, help="the first seed (default 0)")
    flags.add_argument("--seeds", type=at_least(1), default=1, help="how many seeds (default 1)")
    flags.add_argument("--minutes", type=float, help="stop then, whatever is left of the seeds")
    flags.add_argument("--trace", action="store_true", help="print the plan and what happens")
    flags.add_argument("--keep", type=_numbers, help="run only these acts of the plan, as 0,3,7")
    flags.add_argument(
        "--no-shrink", dest="shrink", action="store_false", help="do not look for a smaller plan"
    )
    if mutants:
        flags.add_argument("--mutant", choices=sorted(mutants), help="take out one rule")
        flags.add_argument(
            "--table",
            action="store_true",
            help="for each mutant, how many of up to --seeds seeds it takes to find it",
        )
    return flags


def at_least(least: int) -> Callable[[str], int]:
    """Return an argparse type that accepts integers greater than or equal to ``least``."""

    def number(text: str) -> int:
        if int(text) < least:
            raise argparse.ArgumentTypeError(f"{text} is less than {least}")
        return int(text)

    return number


def _numbers(text: str) -> tuple[int, ...]:
    try:
        return tuple(int(number) for number in text.split(",") if number)
    except ValueError:
        message = f"{text!r} is no list of numbers, such as 0,3,7"
        raise argparse.ArgumentTypeError(message) from None


CaseFactory = Callable[[int, argparse.Namespace], Case[P]]
"""A function that creates the case for a seed, given the parsed flags."""


COLUMNS: Mapping[str, dict[str, object]] = {"seeds until something broke": {}}


def run_command(
    flags: argparse.Namespace,
    make_case: CaseFactory[P],
    mutants: Iterable[str] = (),
    columns: Mapping[str, dict[str, object]] = COLUMNS,
) -> int:
    """Run a simulator as the common flags specify, and return exit status 1 if any seed failed.

    Args:
        columns: the columns of the mutant table. Maps each heading to the flags that are overridden
            for that column.
    """
    if getattr(flags, "table", False):
        return print_table(("rule taken out", *columns), _rows(flags, make_case, mutants, columns))
    if flags.trace or flags.keep is not None:
        return _replay(make_case(flags.seed, flags), flags.keep)
    start_s = time.perf_counter()
    total: Counter[str] = Counter()
    work: Counter[str] = Counter()
    for seed in range(flags.seed, flags.seed + flags.seeds):
        case = make_case(seed, flags)
        verdict = case.run(case.plan)
        if verdict.violation:
            report(case, verdict.violation, shrinks=flags.shrink)
        work += verdict.work
        failed = int(verdict.violation is not None)
        total.update(runs=1, events=verdict.events, checks=verdict.checks, failed=failed)
        if flags.minutes is not None and time.perf_counter() - start_s > 60 * flags.minutes:
            break
    rate = total["events"] / (time.perf_counter() - start_s)
    print(
        f"{total['runs']} runs, {total['failed']} failed; {total['events']} events "
        f"({rate:.0f} each second), {total['checks']} checks"
    )
    for kind, count in sorted(work.items()):
        print(f"    {count:8d} {kind}")
    return 1 if total["failed"] else 0


def _rows(
    flags: argparse.Namespace,
    make_case: CaseFactory[P],
    mutants: Iterable[str],
    columns: Mapping[str, dict[str, object]],
) -> Iterator[Sequence[str]]:
    for name in mutants:
        others = (vars(flags) | {"mutant": name} | column for column in columns.values())
        yield (
            name,
            *(_seeds_until_found(argparse.Namespace(**other), make_case) for other in others),
        )


def _seeds_until_found(flags: argparse.Namespace, make_case: CaseFactory[P]) -> str:
    """Run seeds until one has a violation, and return the number of seeds as a table cell."""
    for tried in range(flags.seeds):
        case = make_case(flags.seed + tried, flags)
        if case.run(case.plan).violation:
            return str(tried + 1)
    return f"not in {flags.seeds}"


def _replay(case: Case[P], keep: Sequence[int] | None) -> int:
    """Run a plan or the selected events, print the trace, and return the exit status."""
    plan = case.plan
    if keep is not None:
        act_numbers = range(len(plan.acts))
        if unknown := [number for number in keep if number not in act_numbers]:
            message = (
                f"--keep: no act {unknown[0]}; the plan has {len(act_numbers)}, counted from 0"
            )
            print(message, file=sys.stderr)
            return 2
        plan = plan.keeping(keep)
    print("\n".join([str(plan.keeping(())), *_acts(plan)]))
    verdict = case.run(plan)
    print("\n".join(verdict.lines))
    print(
        f"{verdict.violation or 'nothing wrong'}; {verdict.events} events, "
        f"{verdict.checks} checks, {dict(sorted(verdict.work.items()))}, trace {verdict.digest}"
    )
    return 1 if verdict.violation else 0


def report(case: Case[P], violation: str, *, shrinks: bool) -> None:
    """Print a violation, the command that reproduces it, and optionally a shrunk failing plan."""
    print(f"FAILED: {violation}")
    print(f"  again: {case.replay_command} --trace", flush=True)
    if not shrinks:
        return
    plan = case.plan
    kept = shrink(
        len(plan.acts), lambda numbers: case.run(plan.keeping(numbers)).violation is not None
    )
    print(f"  smaller: {case.replay_command} --trace --keep {','.join(map(str, kept))}")
    print("\n".join(_acts(plan.keeping(kept))), flush=True)


def _acts(plan: Plan) -> list[str]:
    return [f"    {act}" for act in plan.acts]


def print_table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> int:
    """Print a Markdown table, flushing each row as soon as it is available."""
    print(f"| {' | '.join(heads)} |")
    print(f"| {' | '.join('---' for _ in heads)} |")
    for row in rows:
        print(f"| {' | '.join(row)} |", flush=True)
    return 0
