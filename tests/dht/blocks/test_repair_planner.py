"""One member's repair passes, scrubbing and handover, with a manual clock and fake peers."""

from map_reduce.dht.blocks import handoff, repair_plan
from map_reduce.dht.blocks.anti_entropy import handle_compare_arc
from map_reduce.dht.blocks.deletions import DELETION_KEPT_S, DeletedJobs
from map_reduce.dht.blocks.effects import (
    DeleteJobBlocks,
    DiscardBlock,
    LoadPiece,
    StorePiece,
    VerifyBlock,
)
from map_reduce.dht.blocks.inventory import Inventory
from map_reduce.dht.blocks.repair_plan import HANDOVERS_MAX, SCRUB_S, RepairPlanner
from map_reduce.dht.transport.effects import Ask, Sleep
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import BlockMissingError, Unreachable
from map_reduce.messages import (
    BlockChunk,
    BlockRef,
    ChunkStored,
    CompareArc,
    DamagedBlock,
    Done,
    EndedJob,
    EndJob,
    FindMissingBlocks,
    FindSuccessor,
    GetChunk,
    NoBlock,
    PutChunk,
    Rejected,
    Route,
    names,
)
from map_reduce.messages.identifiers import Address, Member, digest_of, identifier_of, in_arc

RING = ME, B, C = sorted(
    (Member(Address("node", port), 1) for port in range(3)), key=lambda member: member.identifier
)


def route(position):
    at = next(i for i in range(3) if in_arc(RING[i - 1].identifier, position, RING[i].identifier))
    return (*RING[at:], *RING[:at])


def owned_by(owner, count=1):
    """Return blocks whose replica group consists of ``owner`` and its successor."""
    refs = (BlockRef(f"job/data/{number}", 1, digest_of(b"x")) for number in range(1000))
    return [next(r for r in refs if route(identifier_of(r.name))[0] == owner) for _ in range(count)]


class World:
    """ME's planner in a ring of three with two replicas. The peers only respond to requests."""

    def __init__(self, holdings):
        self.now_s = 0.0
        self.blocks = {member: Inventory(holdings.get(member, ())) for member in RING}
        self.deletions = {member: DeletedJobs(lambda: 0.0) for member in RING}
        self.down, self.damaged, self.effects = set(), set(), []
        self.planner = RepairPlanner(
            ME,
            lambda: (C, (B, C)),
            self.blocks[ME],
            now_s=lambda: self.now_s,
            replicas=2,
            settle_s=1.0,
            interval_s=30.0,
        )

    def execute(self, effect):
        self.effects.append(effect)
        match effect:
            case Ask(peer, message):
                return self.respond(peer, message)
            case LoadPiece(ref):
                if ref.name in self.damaged:
                    raise BlockMissingError("unreadable")
                return b"x"
            case StorePiece(ref):
                self.blocks[ME].set(ref.name, ref)
                return True
            case DiscardBlock(ref):
                self.blocks[ME].set(ref.name, None)
            case DeleteJobBlocks():
                for _, ref in self.blocks[ME].list_clockwise(0):
                    self.blocks[ME].set(ref.name, None)
            case VerifyBlock(name):
                self.now_s += SCRUB_S / 2
                if name in self.damaged:
                    ref = self.blocks[ME].named(name)
                    self.blocks[ME].set(name, None)
                    return ref
            case Sleep(seconds):
                self.now_s += seconds
        return None

    def respond(self, peer, message):
        blocks = self.blocks[peer]
        match message:
            case FindSuccessor(target):
                return Route(owns=True, members=route(int.from_bytes(target, "big")))
            case _ if peer in self.down:
                raise Unreachable(f"{peer} is down")
            case CompareArc():
                return handle_compare_arc(blocks, message)
            case FindMissingBlocks():
                return handoff.handle_which_missing(blocks, self.deletions[peer], (), message)
            case PutChunk(ref):
                blocks.set(ref.name, ref)
                return ChunkStored(complete=True)
            case GetChunk(name):
                return BlockChunk(b"x", 1) if blocks.named(name) else NoBlock(name)
        return Done()

    def step(self, after_s=1.0):
        self.now_s += after_s
        self.effects.clear()
        return perform(self.planner.step(), self.execute)

    def holders(self, ref):
        return [member for member in RING if self.blocks[member].named(ref.name)]

    def seen(self, kind):
        """Return the effects or requests of one type since the start of the last step."""
        values = (e.message if isinstance(e, Ask) else e for e in self.effects)
        return [value for value in values if isinstance(value, kind)]


def test_pass_that_fetches_or_sends_is_followed_by_one_early_pass():
    for owner, holder, holders in ((ME, B, [ME, B]), (ME, ME, [ME, B]), (B, ME, [ME, B])):
        (ref,) = owned_by(owner)
        world = World({holder: [ref]})
        assert world.step().repair_pass.busy
        assert (world.holders(ref), world.planner.short) == (holders, int(owner == ME))
        if owner == ME:
            assert world.step().repair_pass == (False, ())
            assert (world.step(29).repair_pass, world.planner.short) == (None, 0)


def test_stray_is_discarded_once_group_has_it_and_is_unmarked_afterwards():
    (ref,) = owned_by(B)
    world = World({ME: [ref], B: [ref]})
    for _ in range(2):
        assert "keeps 1 block" in world.step(30).repair_pass.problems[0]
        assert (world.planner.behind_since_s, world.holders(ref)) == (30, [ME, B])
    world.blocks[C].set(ref.name, ref)
    world.step(30)
    assert (world.planner.behind_since_s, world.planner.problems) == (None, ())
    assert world.holders(ref) == [B, C]
    world.blocks[ME].set(ref.name, ref)
    assert world.planner.handle(FindMissingBlocks((ref,))).surplus == ()


def test_deletion_known_to_peer_is_adopted_instead_of_sending_block():
    job = EndedJob("job", blocks=True)
    for owner in (ME, B):
        (ref,) = owned_by(owner)
        world = World({ME: [ref]})
        world.deletions[B].record(job)
        world.step()
        assert (world.seen(DeleteJobBlocks), world.holders(ref)) == ([DeleteJobBlocks(job)], [])
        assert "has ended" in world.planner.find_rejection_reason(ref).reason


def test_peer_with_block_of_deleted_job_is_notified():
    world = World({B: owned_by(ME)})
    world.planner.ended(EndedJob("job", blocks=True))
    assert world.step().repair_pass == (True, ())
    assert (world.seen(EndJob), world.seen(GetChunk)) == ([EndJob("job", blocks=True)], [])


def test_only_offer_of_missing_block_triggers_early_pass():
    held, missing = owned_by(ME, 2)
    world = World({ME: [held], B: [held]})
    world.step()
    for ref, is_offer, is_due in (
        (held, True, False),
        (missing, False, False),
        (missing, True, True),
    ):
        world.planner.handle(FindMissingBlocks((ref,), is_offer))
        assert (world.step().repair_pass is not None) == is_due


def test_scrubbing_is_limited_in_time_and_reports_each_replacement():
    refs = replaceable, lost, _ = owned_by(ME, 3)
    world = World({ME: refs, B: [replaceable, refs[2]]})
    world.step()
    world.step()
    world.blocks[B].set(lost.name, None)
    world.damaged = {replaceable.name, lost.name}
    for ref in refs:
        world.planner.handle(DamagedBlock(ref))
    repair_pass, (replaced,), (not_replaced,) = world.step()
    assert (repair_pass, replaceable.name in replaced, lost.name in not_replaced) == (
        None,
        True,
        True,
    )
    assert len(world.seen(VerifyBlock)) == 2
    assert world.step().repair_pass is not None
    assert world.seen(VerifyBlock) == [VerifyBlock(refs[2].name)]


def test_unreadable_block_is_verified_and_does_not_stop_other_sends(monkeypatch):
    monkeypatch.setattr(repair_plan, "OFFERED_MAX", 2)
    refs = owned_by(ME, 5)
    world = World({ME: refs})
    world.damaged = {refs[0].name}
    world.step()
    assert [len(offer.refs) for offer in world.seen(FindMissingBlocks)] == [2, 2, 1]
    assert [world.holders(ref) for ref in refs] == [[ME], *[[ME, B]] * 4]
    world.step()
    assert world.seen(VerifyBlock) == [VerifyBlock(refs[0].name)]


def test_handover_retries_after_problems_until_round_or_time_limit():
    for down, seconds_max, sleeps in (
        ((), 99, 0),
        ((B,), 99, HANDOVERS_MAX),
        ((B,), 1, 2),
        ((B, C), 99, 0),
    ):
        (ref,) = owned_by(ME)
        world = World({ME: [ref]})
        world.down = down
        problems = perform(world.planner.hand_over(seconds_max), world.execute)
        assert (bool(problems), len(world.seen(Sleep))) == (bool(down), sleeps)
        assert world.holders(ref) == [member for member in RING if member not in down]
        assert isinstance(world.planner.find_rejection_reason(ref), Rejected)


def test_missing_blocks_are_queried_in_batches(monkeypatch):
    monkeypatch.setattr(handoff, "ASKED_MAX", 2)
    refs = owned_by(ME, 5)
    world = World({B: [refs[0], refs[3], BlockRef(refs[2].name, 2, digest_of(b"yy"))]})
    report = perform(handoff.query_missing(B, refs, is_offer=False), world.execute)
    assert report == ({refs[1], refs[4]}, {refs[2]}, set(), ())
    queries = world.seen(FindMissingBlocks)
    assert [(len(query.refs), query.is_offer) for query in queries] == [(2, 0), (2, 0), (1, 0)]


def test_job_deletion_can_only_be_upgraded_and_expires_by_its_age():
    deletions = DeletedJobs(lambda: 0.0)
    states = [(deletions.is_over("job"), deletions.is_forgotten("job"))]
    for blocks, is_new in (
        (False, True),
        (False, False),
        (True, True),
        (True, False),
        (False, False),
    ):
        assert deletions.record(EndedJob("job", blocks)) == is_new
        states.append((deletions.is_over("job"), deletions.is_forgotten("job")))
    assert states == [(False, False), *[(True, False)] * 2, *[(True, True)] * 3]
    for job_id, age_s in (("due", DELETION_KEPT_S), ("expired", DELETION_KEPT_S + 1)):
        deletions.record(EndedJob(job_id, blocks=True), age_s)
        assert (deletions.of(names.functions(job_id)) is None) == (job_id == "expired")


def test_block_is_rejected_if_other_data_has_its_name():
    (ref,) = owned_by(ME)
    planner = World({ME: [ref]}).planner
    assert planner.find_rejection_reason(ref) is None
    assert "different data" in planner.find_rejection_reason(BlockRef(ref.name, 2, b"?")).reason


def test_leaving_member_deletes_job_that_peer_knows_to_be_deleted():
    world, job = World({ME: owned_by(ME)}), EndedJob("job", blocks=True)
    for peer in (B, C):
        world.deletions[peer].record(job)
    assert perform(world.planner.hand_over(99), world.execute) == ()
    assert (world.seen(DeleteJobBlocks), world.seen(PutChunk)) == ([DeleteJobBlocks(job)], [])


def test_stray_is_kept_unless_owner_confirms_its_group():
    refs = owned_by(B)
    for reply in (Done(), Route(owns=False, members=(B, C)), Route(owns=True, members=(C, B))):
        world = World(dict.fromkeys(RING, refs))

        def execute(ask, world=world, reply=reply):
            is_confirmation = ask.peer == B and isinstance(ask.message, FindSuccessor)
            return reply if is_confirmation else world.execute(ask)

        planning = handoff.plan_misplaced_blocks(
            ME, world.blocks[ME], world.deletions[ME], set(), replicas=2
        )
        plan = perform(planning, execute)
        assert (plan.discards, plan.problems) == ((), (f"{B} has not finished joining the ring",))
