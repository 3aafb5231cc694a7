"""Unit tests for the individual block repair rules."""

from __future__ import annotations

from repair_world import World, block, members

from map_reduce.dht.blocks.anti_entropy import plan_arc
from map_reduce.dht.blocks.deletions import DELETION_KEPT_S, DeletedJobs
from map_reduce.dht.blocks.handoff import handle_which_missing, plan_leave, plan_misplaced_blocks
from map_reduce.dht.blocks.inventory import Arc, Inventory
from map_reduce.dht.transport.peers import perform
from map_reduce.messages import EndedJob, FindMissingBlocks, MissingBlocks
from map_reduce.messages.identifiers import identifier_of

BLOCKS = [block(f"job/input/{number}") for number in range(30)]


def stray_plan(world, member):
    inventory, deletions = world.inventory(member), world.deletions[member]
    surplus = world.surplus[member]
    steps = plan_misplaced_blocks(member, inventory, deletions, surplus, replicas=world.replicas)
    plan = world.perform(steps)
    assert surplus == {ref.name for ref in plan.discards}, "others count on all that stays"
    return plan


def test_surplus_copy_is_kept_until_all_group_members_confirm_block():
    world = World(members(8), 5)
    world.held[world.ring[0]].update(BLOCKS)
    world.repair()
    ref = BLOCKS[0]
    group = sorted(world.group(ref), key=world.ring.index)
    stray = next(member for member in world.ring if member not in group)
    world.held[stray].add(ref)

    def discards():
        return stray_plan(world, stray).discards

    assert discards() == (ref,)
    world.held[group[3]].discard(ref)
    assert discards() == ()
    world.held[group[3]].add(ref)
    world.dead = {group[2]}
    assert discards() == ()


def test_surplus_copy_is_kept_if_replica_group_is_not_fully_known():
    world = World(members(8), 5)
    world.held[world.ring[0]].update(BLOCKS)
    world.repair()
    ref = BLOCKS[0]
    stray = next(member for member in world.ring if member not in world.group(ref))
    world.held[stray].add(ref)
    for member in world.ring:
        world.short_lists[member] = 3
    assert not stray_plan(world, stray).discards


def test_leaving_node_sends_least_replicated_blocks_first():
    world = World(members(8), 3)
    world.held[world.ring[0]].update(BLOCKS)
    world.repair()
    leaver = world.ring[0]
    rare = sorted(world.held[leaver], key=lambda ref: ref.name)[:3]
    for ref in rare:
        for member in world.holders(ref) - {leaver}:
            world.held[member].discard(ref)
    plan = world.perform(plan_leave(leaver, world.inventory(leaver), replicas=3))
    first = {send.ref for send in plan.sends[: 3 * len(rare)]}
    assert first == set(rare)


def test_owner_does_not_send_deleted_or_already_replicated_blocks():
    world = World(members(4), 5)
    owner, second, third, _ = world.ring
    arc = Arc(world.predecessor(owner).identifier, owner.identifier)

    def of_arc(job):
        names = map((job + "/input/{}").format, range(200))
        return [block(name) for name in names if identifier_of(name) in arc]

    mine, theirs, *_ = of_arc("job")
    gone, *_ = of_arc("gone")
    world.held[owner].add(mine)
    world.held[second].update([mine, theirs])
    world.held[third].add(theirs)
    inventory = Inventory([mine, gone])
    deletions = DeletedJobs(lambda: 0.0)
    deletions.record(EndedJob("gone", True))
    plan = world.perform(
        plan_arc(
            owner, world.predecessor(owner), world.behind(owner), inventory, deletions, replicas=5
        )
    )
    assert plan.fetches == ((theirs, (second, third)),)
    sends = {(ref, peer) for ref, peer, _ in plan.sends}
    fourth = world.ring[3]
    assert sends == {(mine, third), (mine, fourth), (theirs, fourth)}


def test_stray_block_is_sent_only_to_its_owner():
    world = World(members(8), 3)
    ref = BLOCKS[0]
    stray = next(member for member in world.ring if member not in world.group(ref))
    world.held[stray].add(ref)
    owner = world.owner(identifier_of(ref.name))
    assert stray_plan(world, stray).sends == ((ref, owner, ()),)
    world.held[owner].add(ref)
    plan = stray_plan(world, stray)
    assert plan.sends == plan.discards == ()
    assert "this node keeps 1 block until" in plan.problems[0]


def test_deleted_blocks_do_not_count_as_missing():
    deletions = DeletedJobs(lambda: 0.0)
    deletions.record(EndedJob("gone", True))
    here, gone, lacking = block("a/spec"), block("gone/spec"), block("b/spec")
    other, marked = block("a/spec", b"another put"), block("a/result/0.0")
    question = FindMissingBlocks((here, gone, lacking, other, marked))
    reply = handle_which_missing(Inventory([here, marked]), deletions, {marked.name}, question)
    assert reply == MissingBlocks((2,), (3,), (4,), (EndedJob("gone", True),))


def test_conflicting_surplus_block_is_neither_sent_nor_discarded():
    world = World(members(8), 5)
    ref, other = block("job/input/0"), block("job/input/0", b"another put")
    for member in world.group(ref):
        world.held[member].add(ref)
    stray = next(member for member in world.ring if member not in world.group(ref))
    world.held[stray].add(other)
    plan = stray_plan(world, stray)
    assert plan.discards == plan.sends == ()


def test_deletion_is_remembered_for_one_day():
    now = [0.0]
    deletions = DeletedJobs(lambda: now[0])
    assert deletions.record(EndedJob("a", False))
    assert not deletions.record(EndedJob("a", False))
    assert deletions.of("a/input/3") == EndedJob("a", False)
    assert deletions.of("a/spec") is None
    assert deletions.record(EndedJob("a", True))
    assert not deletions.record(EndedJob("a", False))
    assert deletions.of("a/spec") == EndedJob("a", True)
    assert deletions.of("ab/spec") is None
    now[0] = DELETION_KEPT_S
    assert deletions.of("a/spec")
    now[0] = DELETION_KEPT_S + 1
    assert deletions.of("a/spec") is None
    assert deletions.find_deletions([block("a/spec")]) == ()


def test_number_of_remembered_deletions_is_bounded():
    deletions = DeletedJobs(lambda: 0.0, jobs_max=3)
    for number in range(5):
        deletions.record(EndedJob(f"j{number}", True))
    remembered = [number for number in range(5) if deletions.of(f"j{number}/spec")]
    assert remembered == [2, 3, 4]


def test_single_member_ring_needs_no_transfers():
    world = World(members(1), 5)
    world.held[world.ring[0]].update(BLOCKS)
    assert world.repair() == 0
    assert (
        perform(
            plan_leave(world.ring[0], world.inventory(world.ring[0]), replicas=5), world.ask
        ).sends
        == ()
    )
