"""``python -m simulation.blocks``: simulate block storage under faults, with one run per seed."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from simulation import command
from simulation.blocks import losses
from simulation.blocks.mutants import MUTANTS, UNMUTATED
from simulation.blocks.plan import BlockPlan, draw_plan
from simulation.blocks.run import run_plan
from simulation.command import Case

COMMAND = "python -m simulation.blocks"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return exit status 1 if any seed failed."""
    description = "Run rings with blocks in virtual time under faults. One seed decides all."
    parser = command.parser(COMMAND, description, MUTANTS)
    parser.add_argument(
        "--losses",
        action="store_true",
        help="in how many of --seeds rings a block is lost when which nodes die",
    )
    parser.add_argument("--uploads", action="store_true", help="add a script with large uploads")
    flags = parser.parse_args(arguments)
    if flags.losses:
        print("\n".join(losses.table(flags.seeds)))
        return 0
    return command.run_command(flags, _case, MUTANTS)


def _case(seed: int, flags: argparse.Namespace) -> Case[BlockPlan]:
    mutant = MUTANTS[flags.mutant] if flags.mutant else UNMUTATED
    mutant_flag = f" --mutant {flags.mutant}" if flags.mutant else ""
    return Case(
        f"{COMMAND} --seed {seed}{mutant_flag}" + " --uploads" * flags.uploads,
        draw_plan(seed, uploads=flags.uploads),
        lambda plan: run_plan(plan, mutant=mutant, readable=flags.trace),
    )


if __name__ == "__main__":
    sys.exit(main())
