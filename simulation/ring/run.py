"""Runs a plan of the ring simulator, and checks the outcome."""

from __future__ import annotations

from collections import Counter

from map_reduce.dht.ring.lookup import lookup
from map_reduce.dht.ring.member import RingMember
from map_reduce.errors import ClusterError
from map_reduce.messages.identifiers import Address, Member, identifier_of
from map_reduce.testing.virtual_cluster.plan import PlanEvent
from map_reduce.testing.virtual_cluster.world import ACTED, SECOND_US, Host
from simulation.network import inject_fault
from simulation.ring.plan import RingActKind, RingPlan, RingRunSettings
from simulation.ring.trace import describe_state
from simulation.ring.world import RingWorld
from simulation.verdict import Verdict, Violation

QUIET_STEP_S = 1
FINAL_LOOKUPS = 20
FINAL_LOOKUPS_S_MAX = 60


def run_plan(
    settings: RingRunSettings,
    plan: RingPlan,
    *,
    readable: bool = False,
    kind: type[RingMember] = RingMember,
) -> Verdict:
    """Run the plan, and return the judge's verdict."""
    addresses = [Address(f"n{number}", 1) for number in range(settings.members)]
    world = RingWorld(settings, addresses, readable=readable, kind=kind)
    outcome = Verdict()
    for act in plan.acts:
        world.at(act.at_us, None, lambda act=act: perform_act(world, act, outcome.work))
    try:
        world.run_until(plan.quiet_from_us)
        if _await_ideal(world, outcome):
            _look_up(world, outcome)
    except Violation as violation:
        outcome.violation = str(violation)
    for process in world.processes():
        world.trace.seal(describe_state(process.ring))
    outcome.close(world)
    outcome.checks = world.judge.checks
    return outcome


def perform_act(world: RingWorld, act: PlanEvent, lookups: Counter[str] | None = None) -> None:
    """Apply a plan event if possible. The outcome of a lookup event is counted in ``lookups``."""
    if act.kind != RingActKind.LOOKUP:
        world.trace.record(world.now_us, ACTED, *(*act.nodes, 0, 0)[:2])
        nodes = act.nodes if act.kind != RingActKind.SETTLE else ()
        names = " ".join(world.addresses[node].host for node in nodes)
        world.log(f"*** {act.kind} {names}{act.lasting}")
    if inject_fault(world, act):
        return
    match act.kind:
        case RingActKind.CREATE:
            world.start(act.nodes[0]).create()
        case RingActKind.SETTLE:
            world.settle(act.nodes[0])
        case RingActKind.JOIN:
            if world.process(act.nodes[0]) is None:
                world.start(act.nodes[0]).join([world.addresses[n] for n in act.nodes[1:]])
        case RingActKind.LOOKUP:
            _start_lookup(
                world, act.nodes[0], act.nodes[1], Counter() if lookups is None else lookups
            )
        case RingActKind.CRASH | RingActKind.LEAVE:
            _end_node(world, act)


def _end_node(world: RingWorld, act: PlanEvent) -> None:
    process = world.process(act.nodes[0])
    if process is None:
        return
    if world.settings.accurate and not world.judge.may_lose(process):
        return
    world.judge.lost(process)
    if act.kind == RingActKind.LEAVE and process.ring.joined:
        process.leave()
    else:
        process.up = False


def _start_lookup(world: RingWorld, first: int, key: int, lookup_counts: Counter[str]) -> None:
    target = identifier_of(f"key {key}")

    def on_done(members: tuple[Member, ...] | None, error: ClusterError | None) -> None:
        if members is None:
            lookup_counts["lookups failed"] += 1
            world.trace.log(world.now_us, f"lookup of key {key}: {error}")
            return
        circle = world.judge.circle()
        right = bool(circle.members) and members[0] == circle.owner(target)
        lookup_counts["lookups right" if right else "lookups stale"] += 1

    Host(world).run(lookup(target, [world.addresses[first]]), on_done)


def _await_ideal(world: RingWorld, outcome: Verdict) -> bool:
    """Wait for the ring to become ideal after the last event, and return whether it did.

    The only acceptable alternative is that at most one member remains, and it refuses to serve.
    """
    for process in world.processes():
        # Give each node all addresses as seeds, as an operator would ensure that some seed is up.
        process.seeds = tuple(world.addresses)
    for waited_s in range(0, world.settings.quiet_s_max, QUIET_STEP_S):
        outcome.work["seconds of quiet until the ring was ideal"] = waited_s
        if not (wrong := world.judge.after_quiet() or world.judge.wrong_fingers()):
            return True
        world.run_until(world.now_us + QUIET_STEP_S * SECOND_US)
    if sum(process.ring.joined for process in world.processes()) <= 1 and not any(
        process.ring.is_serving for process in world.processes()
    ):
        outcome.work["ended in refusal"] = 1
        return False
    raise Violation(f"not ideal after {world.settings.quiet_s_max} s of quiet: " + "; ".join(wrong))


def _look_up(world: RingWorld, outcome: Verdict) -> None:
    """Check that lookups in the ideal ring find the true owner."""
    lookup_counts: Counter[str] = Counter()
    numbers = [process.number for process in world.processes()]
    for key in range(FINAL_LOOKUPS if numbers else 0):
        _start_lookup(world, numbers[key % len(numbers)], key, lookup_counts)
    for _ in range(FINAL_LOOKUPS_S_MAX):
        if lookup_counts.total() == FINAL_LOOKUPS:
            break
        world.run_until(world.now_us + SECOND_US)
    outcome.work += lookup_counts
    if numbers and lookup_counts["lookups right"] != FINAL_LOOKUPS:
        raise Violation(f"H2: in the ideal ring, lookups ended {dict(lookup_counts)}")
