"""``python -m simulation``: simulate rings under faults, with one run per seed."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from map_reduce.dht.ring.member import RingMember
from map_reduce.dht.ring.view import MEMBERS_MAX
from simulation import command
from simulation.command import Case
from simulation.ring import mutants
from simulation.ring.explore import explore
from simulation.ring.plan import RingPlan, RingRunSettings, draw_plan
from simulation.ring.run import run_plan
from simulation.ring.small_ring import SmallRing
from simulation.ring.world import in_ring_order

COMMAND = "python -m simulation"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return exit status 1 if any seed failed."""
    flags = _parser().parse_args(arguments)
    settings = RingRunSettings(
        seed=flags.seed,
        members=flags.members,
        placed=min(flags.placed, flags.members),
        view_max=flags.view,
        seconds=flags.seconds,
        successors_max=flags.successors,
        faults=flags.faults,
        accurate=flags.accurate,
    )
    if flags.explore:
        return _explore(flags)
    return command.run_command(flags, partial(_case, settings))


def _parser() -> argparse.ArgumentParser:
    description = "Run rings in virtual time under faults. One seed decides everything."
    parser = command.parser(COMMAND, description)
    parser.add_argument("--members", type=command.at_least(2), default=8, help="nodes (default 8)")
    parser.add_argument(
        "--placed", type=int, default=0, help="this many are an ideal ring already (default 0)"
    )
    parser.add_argument(
        "--view", type=int, default=MEMBERS_MAX, help=f"members in a view (default {MEMBERS_MAX})"
    )
    parser.add_argument("--seconds", type=int, default=60, help="of faults (default 60)")
    parser.add_argument(
        "--successors", type=command.at_least(1), default=4, help="length of lists (default 4)"
    )
    parser.add_argument("--faults", type=int, default=12, help="faults in a run (default 12)")
    parser.add_argument(
        "--accurate",
        action="store_true",
        help="failure detectors are never wrong, and the invariants hold after every step",
    )
    parser.add_argument(
        "--thousand",
        action="store_true",
        help="1,000 members, of which 980 are a ring already; 30 faults in 10 s, lists of 8. "
        "Seeds take turns at views of 64 and of all, and at exact detectors and real ones",
    )
    small = parser.add_argument_group("every interleaving of a small ring, instead of seeds")
    small.add_argument("--explore", type=int, metavar="STATES", help="until this many are seen")
    small.add_argument("--no-crashes", dest="crashes", action="store_false")
    small.add_argument("--wrong-drops", action="store_true", help="live successors are dropped")
    small.add_argument("--late-replies", action="store_true", help="answers arrive later")
    small.add_argument("--healing", action="store_true", help="from each state the ring heals")
    small.add_argument(
        "--by-asking", action="store_true", help="deaths are learned by asking, not known at once"
    )
    small.add_argument("--settled", action="store_true", help="all are members from the start")
    small.add_argument("--mutant", choices=sorted(_mutants()), help="take out one rule")
    return parser


def _mutants() -> dict[str, type[RingMember]]:
    """Return the member classes in the ``mutants`` module, by name."""
    kinds = [kind for kind in vars(mutants).values() if isinstance(kind, type)]
    return {kind.__name__: kind for kind in kinds if issubclass(kind, RingMember)}


def _explore(flags: argparse.Namespace) -> int:
    """Explore every interleaving of a small ring, print the result, and return the exit status."""
    ring = SmallRing(
        in_ring_order(flags.members),
        flags.successors,
        crashes=flags.crashes,
        wrong_drops=flags.wrong_drops,
        late_replies=flags.late_replies,
        settled=flags.settled,
        by_asking=flags.by_asking,
        kind=_mutants()[flags.mutant] if flags.mutant else RingMember,
    )
    start_s = time.perf_counter()
    findings = explore(ring, flags.explore, healing=flags.healing)
    elapsed_s = time.perf_counter() - start_s
    for line in findings.wrong:
        print(line)
    verdict = "something is wrong" if findings.wrong else "nothing wrong"
    extent = "all there are" if findings.exhausted else f"all within {findings.depth} steps checked"
    print(
        f"{findings.states} states, {extent}, by {findings.steps} transitions: {verdict}; "
        f"{findings.steps / elapsed_s:.0f} each second"
    )
    return 1 if findings.wrong else 0


def _case(settings: RingRunSettings, seed: int, flags: argparse.Namespace) -> Case[RingPlan]:
    seeded = (
        RingRunSettings.thousand_members(seed) if flags.thousand else replace(settings, seed=seed)
    )
    run = partial(run_plan, seeded, readable=flags.trace)
    return Case(f"{COMMAND} {seeded.flags()}", draw_plan(seeded), run)


if __name__ == "__main__":
    sys.exit(main())
