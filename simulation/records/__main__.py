"""``python -m simulation.records``: simulate records under faults, with one run per seed."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from map_reduce.dht.records.paxos import Proposer
from simulation import command
from simulation.command import Case
from simulation.records.explore import SCENARIOS, Explorer
from simulation.records.mutants import MUTANTS, UNMUTATED
from simulation.records.plan import RecordPlan, draw_plan
from simulation.records.run import run_plan

COMMAND = "python -m simulation.records"

COLUMNS: dict[str, dict[str, object]] = {
    "seeds until an invariant broke": {"strict": True},
    "until users could see it": {"strict": False},
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return exit status 1 if any seed failed."""
    flags = _parser().parse_args(arguments)
    if flags.explore:
        return _explore(flags)
    return command.run_command(flags, _case, MUTANTS, COLUMNS)


def _parser() -> argparse.ArgumentParser:
    description = "Run records in virtual time under faults. One seed decides everything."
    parser = command.parser(COMMAND, description, MUTANTS)
    parser.add_argument(
        "--history-only",
        dest="strict",
        action="store_false",
        help="judge only what users see, not the protocol's invariants",
    )
    parser.add_argument(
        "--explore",
        choices=sorted(SCENARIOS),
        help="instead, try every order in which this can happen",
    )
    parser.add_argument("--depth", type=int, default=100, help="steps explored (default 100)")
    return parser


def _explore(flags: argparse.Namespace) -> int:
    kind = MUTANTS[flags.mutant].proposer if flags.mutant else Proposer
    explored = Explorer(SCENARIOS[flags.explore], kind).explore(flags.depth)
    steps = len(explored.new) - 1
    if explored.violation:
        print(f"FAILED after {steps} steps, {explored.states} states: {explored.violation}")
        return 1
    end = "all that can happen" if explored.whole else f"all that can happen in {steps} steps"
    print(f"{flags.explore}: {explored.states} states, {end}; nothing wrong")
    return 0


def _case(seed: int, flags: argparse.Namespace) -> Case[RecordPlan]:
    mutant = MUTANTS[flags.mutant] if flags.mutant else UNMUTATED
    replay = f"{COMMAND} --seed {seed}"
    replay += f" --mutant {flags.mutant}" if flags.mutant else ""
    replay += "" if flags.strict else " --history-only"
    return Case(
        replay,
        draw_plan(seed),
        lambda plan: run_plan(plan, mutant=mutant, strict=flags.strict, readable=flags.trace),
    )


if __name__ == "__main__":
    sys.exit(main())
