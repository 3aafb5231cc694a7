"""``python -m simulation.loops``: simulate loops under faults, with one run per seed."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from functools import partial

from simulation import command
from simulation.loops.plan import LoopPlan, draw_plan
from simulation.loops.run import run_plan

COMMAND = "python -m simulation.loops"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return exit status 1 if any seed failed."""
    description = "Run a loop on nodes that come and go. One seed decides everything."
    flags = command.parser(COMMAND, description).parse_args(arguments)
    return command.run_command(flags, _case)


def _case(seed: int, flags: argparse.Namespace) -> command.Case[LoopPlan]:
    run = partial(run_plan, readable=flags.trace)
    return command.Case(f"{COMMAND} --seed {seed}", draw_plan(seed), run)


if __name__ == "__main__":
    sys.exit(main())
