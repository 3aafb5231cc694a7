"""``python -m simulation.jobs``: simulate whole jobs under faults, with one run per seed."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from collections.abc import Sequence

from map_reduce.testing.virtual_cluster.plan import JobPlan, generate_plan
from simulation import command
from simulation.command import Case
from simulation.jobs.mutants import MUTANTS, mutated
from simulation.jobs.plan import with_cancels, with_overload, with_restarts
from simulation.jobs.work import carry_out
from simulation.verdict import Verdict

COMMAND = "python -m simulation.jobs"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return exit status 1 if any seed failed."""
    description = "Run jobs in virtual time under faults. One seed decides everything."
    parser = command.parser(COMMAND, description, MUTANTS)
    parser.add_argument("--restarts", action="store_true", help="nodes return with their disks")
    parser.add_argument("--overload", action="store_true", help="every step of a node is slow")
    flags = parser.parse_args(arguments)
    return command.run_command(flags, _case, MUTANTS)


def _case(seed: int, flags: argparse.Namespace) -> Case[JobPlan]:
    def run(plan: JobPlan) -> Verdict:
        with mutated(flags.mutant):
            outcome = carry_out(plan, readable=flags.trace)
        work = Counter(attempts=outcome.attempts, takeovers=outcome.takeovers)
        return Verdict(
            outcome.violation, outcome.digest, outcome.events, work=work, lines=list(outcome.lines)
        )

    mutant = f" --mutant {flags.mutant}" if flags.mutant else ""
    replay = f"{COMMAND} --seed {seed}{mutant}"
    plan = with_cancels(generate_plan(seed))
    if flags.restarts:
        return Case(f"{replay} --restarts", with_restarts(plan), run)
    if flags.overload:
        return Case(f"{replay} --overload", with_overload(plan), run)
    return Case(replay, plan, run)


if __name__ == "__main__":
    sys.exit(main())
