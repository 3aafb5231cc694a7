"""The watcher, which takes over a job if its master fails, tested with a synchronous driver."""

from __future__ import annotations

import time
from collections import deque
from typing import Any, NamedTuple

import msgspec
import pytest

from map_reduce.dht.records.effects import ChangeRecord, FindSilentMembers, ReadRecord
from map_reduce.dht.records.lease import Lease
from map_reduce.dht.records.record import Birth
from map_reduce.dht.transport.effects import Ask
from map_reduce.errors import ClusterError, NotListening
from map_reduce.messages import (
    CUT_OFF,
    OVER,
    AttemptsRunning,
    BlockRef,
    Busy,
    Done,
    EndJob,
    Figures,
    Functions,
    GetJob,
    JobFinished,
    JobSpec,
    JobsWatched,
    MarkFetched,
    NoJob,
    OutputPart,
    Progress,
    Stage,
    StageInput,
    StagePlan,
    Tally,
    WatchJobs,
)
from map_reduce.messages.identifiers import Address, Member, distance, identifier_of
from map_reduce.messages.records import Replica
from map_reduce.messages.timeouts import LEASE_S
from map_reduce.scheduling.effects import FetchBlock
from map_reduce.scheduling.jobs.events import NodeSlots
from map_reduce.scheduling.jobs.scheduler import SchedulerLimits
from map_reduce.scheduling.jobs.stored_state import JobEnd, JobState, encode_parts
from map_reduce.scheduling.master import watcher
from map_reduce.scheduling.master.change_notifier import ChangeListeners
from map_reduce.scheduling.master.context import MasterContext
from map_reduce.scheduling.master.leases import LeasePolicy
from map_reduce.scheduling.master.retention import UNFETCHED_TTL_S, Retention
from map_reduce.scheduling.master.ring_clock import RingClock
from map_reduce.scheduling.master.watcher import TTL_STAGGER_S, Watcher

NODES = tuple(Member(Address(f"n{number}", 1), 1) for number in range(3))
ME, MASTER, OTHER = NODES
BIRTH = Birth(b"about", b"nonce", (Replica(ME.address, 1),))
JOB = BIRTH.name
TTL_S = 3600.0
NINE_DAYS_S = 9 * 86400.0


class Me(NamedTuple):
    member: Member = ME
    allowance_s: float = 0.0


class World:
    """A fake driver, clock and store for one watcher, which also records its callbacks."""

    def __init__(self, plan: StagePlan | None = None, *, is_default: bool = False) -> None:
        self.now = 100.0
        self.lease = Lease(1, MASTER, LEASE_S, JobState().encode())
        self.version = 1
        # The epoch in the master's responses, or None if its process has exited.
        self.epoch: int | None = 1
        self.ended: list[tuple[Address, bool]] = []
        self.taken: list[int] = []
        self.past: list[Any] = []
        # Whether the job's record can be read.
        self.readable = True
        # This node's copy of the job's record, if that copy is known to be final.
        self.final: bytes | None = None
        self.deleted = False
        self._steps: deque[Any] = deque()
        spec = JobSpec(
            job_id=JOB,
            birth=BIRTH.encode(),
            name="a job",
            functions=Functions(b"", None, b""),
            combines=False,
            splits=(),
            partitions=1,
            readers=(),
            input_bytes=0,
            python="",
            submitted_at_s=0.0,
            plan=plan,
        )
        self.spec = msgspec.msgpack.encode(spec)
        self.ring_clock = RingClock(self)
        around = MasterContext(
            me=Me(),
            clock=self,
            ring_clock=self.ring_clock,
            nodes=lambda: tuple(NodeSlots(member, 1) for member in NODES),
            alone=False,
            orders=None,
            driver=self,
            lease_s=LEASE_S,
            leases=LeasePolicy(LEASE_S),
            limits=SchedulerLimits(attempts_max=3),
            changes=ChangeListeners(),
            note_past=self.past.append,
            final_value=lambda job_id: self.final,
        )
        self.watcher = Watcher(
            around,
            self,
            retention=Retention(TTL_S, is_default),
            is_mine=lambda job_id: False,
            take_over=lambda job_id, spec, lease: self.taken.append(lease.epoch),
        )

    def now_s(self) -> float:
        return self.now

    def refs(self):
        return (self.ref_of(JOB),)

    def ref_of(self, name):
        return BlockRef(name, len(self.spec), b"")

    def start(self, crew, steps):
        self._steps.append(steps)

    def rounds(self, seconds: float) -> None:
        """Advance the clock, and run a watcher step every 0.25 s."""
        until = self.now + seconds
        while self.now < until:
            self.watcher.step()
            while self._steps:
                self._finish(self._steps.popleft())
            self.now += 0.25

    def _finish(self, steps) -> None:
        answer = error = None
        while True:
            try:
                wish = steps.throw(error) if error else steps.send(answer)
            except StopIteration:
                return
            answer = error = None
            match wish:
                case FetchBlock():
                    answer = self.spec
                case ReadRecord() | ChangeRecord() if not self.readable:
                    error = ClusterError("too few replicas")
                case ReadRecord(record) if self.deleted:
                    answer = msgspec.structs.replace(record.initial_state, deleted=True)
                case FindSilentMembers():
                    answer = (OTHER.address,)
                case ReadRecord(record):
                    answer = msgspec.structs.replace(
                        record.initial_state, value=self.lease.encode(), version=self.version
                    )
                case ChangeRecord(_, change):
                    if (value := change(self.lease.encode())) is not None:
                        self.lease = Lease.decode(value)
                case Ask(address, EndJob() as message):
                    self.ended.append((address, message.blocks))
                    answer = Done()
                case Ask(_, WatchJobs()) if self.epoch is None:
                    error = NotListening("for a test")
                case Ask(_, WatchJobs()):
                    answer = JobsWatched((self.epoch,))


@pytest.fixture
def world(monkeypatch):
    """A ``World`` that asserts that watched jobs change only with the watcher's lock held."""

    class Guarded(watcher._WatchedJob):
        def __setattr__(self, name, value):
            assert world.watcher._lock.locked(), f"{name} is changed without the lock"
            super().__setattr__(name, value)

    monkeypatch.setattr(watcher, "_WatchedJob", Guarded)
    world = World()
    return world


def test_responsive_master_is_not_replaced(world):
    world.rounds(10 * LEASE_S)
    assert world.taken == []


def test_master_is_replaced_promptly_after_its_process_exits(world):
    world.rounds(LEASE_S)
    world.epoch = None
    world.rounds(LEASE_S)
    assert world.taken[0] == 1


def test_unreadable_job_record_is_logged_once_per_outage(world, caplog):
    caplog.set_level("INFO", watcher.log.name)
    for times in (1, 2):
        world.readable, world.epoch = False, None
        world.rounds(2 * LEASE_S)
        assert caplog.text.count("cannot be monitored at the moment: too few replicas") == times
        world.readable, world.epoch = True, 1
        world.rounds(2 * LEASE_S)


def test_job_is_known_as_soon_as_specification_is_stored(world):
    assert world.watcher.status(GetJob(JOB)) != NoJob(JOB)


def test_job_can_be_cancelled_as_soon_as_specification_is_stored(world):
    assert world.watcher.cancel(JOB, "not wanted")


def test_finished_job_is_added_to_history_without_announcement_from_master(world):
    ended = JobState(None, JobEnd(Progress("done"), ended_at_s=time.time()))
    world.lease = Lease(1, None, 0.0, ended.encode())
    world.rounds(2 * LEASE_S)
    assert {past.job_id for past in world.past} == {JOB}


def test_cancellation_is_written_to_job_record_once(world):
    world.rounds(1)
    assert world.watcher.cancel(JOB, "not wanted")
    world.rounds(1)
    assert JobState.decode(world.lease.payload).cancel == "not wanted"
    before = world.lease
    world.rounds(1)
    assert world.lease is before, "it is written once"


def test_finished_job_is_deleted_on_all_nodes_after_ttl(world):
    ended = JobState(None, JobEnd(Progress("done")))
    world.lease = Lease(1, None, 0.0, ended.encode())
    world.rounds(2 * LEASE_S)
    assert world.watcher.has_ended(JOB)
    assert world.watcher.status(GetJob(JOB)).progress.phase == "done"
    world.now += TTL_S - 10
    world.rounds(5)
    assert world.ended == []
    world.now += 10 + len(NODES) * TTL_STAGGER_S
    world.rounds(0.25)
    assert world.ended == [(member.address, True) for member in NODES]


def test_results_that_expired_during_cluster_downtime_are_deleted_promptly(world):
    ended = JobState(None, JobEnd(Progress("done"), ended_at_s=time.time() - TTL_S - 60))
    world.lease = Lease(1, None, 0.0, ended.encode())
    world.rounds(2 * LEASE_S + len(NODES) * TTL_STAGGER_S)
    assert (ME.address, True) in world.ended


def finished_world(phase: str, age_s: float, *, is_default: bool = True, **state: float) -> World:
    """Return a node that has just started, and has read the record of a finished job."""
    world = World(is_default=is_default)
    ending = JobEnd(Progress(phase), ended_at_s=time.time() - age_s)
    world.lease = Lease(1, None, 0.0, JobState(None, ending, **state).encode())
    world.rounds(2 * LEASE_S + len(NODES) * TTL_STAGGER_S)
    return world


@pytest.mark.parametrize(
    ("phase", "age_s", "is_default", "is_deleted"),
    [
        ("done", UNFETCHED_TTL_S - TTL_S, True, False),
        ("done", UNFETCHED_TTL_S + TTL_S, True, True),
        ("done", 2 * TTL_S, False, True),
        ("failed", 2 * TTL_S, True, True),
        ("cancelled", 2 * TTL_S, True, True),
    ],
)
def test_only_unfetched_results_with_default_ttl_are_kept_for_one_week(
    phase, age_s, is_default, is_deleted
):
    assert bool(finished_world(phase, age_s, is_default=is_default).ended) == is_deleted


@pytest.mark.parametrize(("fetch_age_s", "is_deleted"), [(TTL_S / 2, False), (2 * TTL_S, True)])
def test_results_expire_one_hour_after_fetch_despite_restart(fetch_age_s, is_deleted):
    world = finished_world("done", 10 * TTL_S, fetched_at_s=time.time() - fetch_age_s)
    assert bool(world.ended) == is_deleted


def test_results_expire_even_if_another_watcher_recorded_the_fetch():
    notified, other = finished_world("done", 10 * TTL_S), finished_world("done", 10 * TTL_S)
    assert notified.watcher.mark_fetched(MarkFetched(JOB)) == Done()
    notified.rounds(1)
    other.lease = notified.lease
    for elapsed_s in (watcher.REREAD_S, TTL_S + len(NODES) * TTL_STAGGER_S):
        assert other.ended == []
        other.now += elapsed_s
        other.rounds(1)
    assert other.ended


def restarted_world(ended_at_s: float, **state: float) -> World:
    """Return one of three nodes, which has a finished job and knows no other node's clock yet."""
    world = World(is_default=True)
    world.ring_clock.nodes_expected = lambda: len(NODES)
    ending = JobEnd(Progress("done"), ended_at_s=ended_at_s)
    world.lease = Lease(1, None, 0.0, JobState(None, ending, **state).encode())
    return world


@pytest.mark.parametrize("others", [(), (OTHER,), (OTHER, MASTER)])
@pytest.mark.parametrize("is_fetched", [False, True])
def test_node_whose_clock_is_ahead_deletes_results_only_after_their_ttl(others, is_fetched):
    true_s = time.time() - NINE_DAYS_S
    world = restarted_world(true_s, fetched_at_s=true_s if is_fetched else 0.0)
    for member in others:
        world.ring_clock.record(member, true_s)
    world.rounds(2 * LEASE_S + len(NODES) * TTL_STAGGER_S)
    assert world.watcher.has_ended(JOB)
    assert world.ended == []
    world.now += TTL_S if is_fetched else UNFETCHED_TTL_S
    world.rounds(len(NODES) * TTL_STAGGER_S)
    assert world.ended


def test_old_results_are_deleted_as_soon_as_a_majority_confirms_the_time():
    world = restarted_world(time.time() - NINE_DAYS_S)
    world.rounds(2 * LEASE_S + len(NODES) * TTL_STAGGER_S)
    assert world.ended == []
    world.ring_clock.record(OTHER, time.time())
    world.rounds(0.25)
    assert world.ended


def test_node_whose_clock_is_behind_records_a_fetch_with_the_time_of_the_ring():
    true_s = time.time() + NINE_DAYS_S
    world = restarted_world(true_s)
    world.ring_clock.record(OTHER, true_s)
    world.watcher.mark_fetched(MarkFetched(JOB))
    world.rounds(0.25)
    assert JobState.decode(world.lease.payload).fetched_at_s == pytest.approx(true_s, abs=1)


def test_watcher_lists_the_final_phase_of_a_job_without_a_master():
    [line] = finished_world("failed", 0).watcher.lines()
    assert line.final_phase == "failed"


def test_job_with_deleted_record_is_deleted_locally(world):
    world.deleted, world.epoch = True, None
    world.rounds(2 * LEASE_S)
    assert set(world.ended) == {(ME.address, True)}


def test_released_job_is_deleted_as_soon_as_it_finishes(world):
    world.rounds(1)
    world.watcher.cancel(JOB, "released", release=True)
    world.rounds(1)
    assert world.ended == []
    world.watcher.over(JOB, blocks=False)
    world.rounds(0.25)
    assert world.ended == [(member.address, True) for member in NODES]


def test_released_job_is_deleted_even_without_quorum(world):
    world.rounds(1)
    world.readable = False
    world.watcher.cancel(JOB, "released", release=True)
    world.rounds(1)
    assert world.ended == [(member.address, True) for member in NODES]


def test_local_copy_of_final_state_is_used_without_quorum(world):
    world.rounds(2 * LEASE_S)
    world.readable, world.epoch = False, None
    world.rounds(2 * LEASE_S)
    assert world.watcher.status(GetJob(JOB)).waiting_for == (OTHER.address,)
    world.final = Lease(1, None, 0.0, JobState(None, JobEnd(Progress("done"))).encode()).encode()
    world.rounds(2 * LEASE_S)
    status = world.watcher.status(GetJob(JOB))
    assert (status.progress.phase, status.waiting_for) == ("done", ())


def test_cancellation_is_written_once_job_record_is_available_again(world):
    world.rounds(1)
    world.readable = False
    world.watcher.cancel(JOB, "cancelled")
    world.rounds(LEASE_S)
    assert world.ended == []
    world.readable = True
    world.rounds(1)
    assert JobState.decode(world.lease.payload).cancel == "cancelled"


def test_pipeline_status_lists_stages_even_without_master():
    world = World(
        StagePlan((Stage("count", (StageInput(),)), Stage("sort", (StageInput(1),))), (0,), 1)
    )
    # The first status request makes the watcher load the job's specification.
    world.watcher.status(GetJob(JOB))
    world.rounds(LEASE_S)
    stages = world.watcher.status(GetJob(JOB)).progress.stages
    assert [stage.name for stage in stages] == ["count", "sort"]


def test_watcher_has_at_most_one_pending_request_to_master(world):
    world.rounds(LEASE_S)
    for _ in range(5):
        world.watcher.step()
    assert len(world._steps) == 1


def test_master_that_is_cut_off_is_replaced_only_after_its_lease(world):
    world.rounds(2 * LEASE_S)
    world.epoch = CUT_OFF
    world.rounds(LEASE_S - 0.25)
    assert not world.taken
    world.rounds(2 * LEASE_S)
    assert world.taken


def test_job_counts_as_finished_once_its_master_says_so(world):
    report = AttemptsRunning(JOB, OTHER, ())
    world.rounds(0.25)
    assert not world.watcher.has_started(JOB)
    world.rounds(2 * LEASE_S)
    assert (world.watcher.has_started(JOB), world.watcher.handle_report(report)) == (
        True,
        NoJob(JOB),
    )
    assert world.watcher.status(GetJob(JOB)).master == MASTER
    world.epoch = OVER
    world.rounds(0.25)
    assert world.watcher.handle_report(report) == JobFinished(JOB)
    assert world.watcher.status(GetJob(JOB)) == Busy()


def test_finished_job_has_no_master_and_details_only_on_first_page(world):
    parts = tuple(OutputPart(number, b"", None) for number in range(2))
    ending = JobEnd(Progress("done"), parts, tally=Tally(records_skipped=1), figures=Figures(2.0))
    world.lease = Lease(3, MASTER, 0.0, JobState(None, ending).encode())
    assert world.watcher.status(GetJob(JOB)) == Busy()
    world.rounds(0.25)
    first, later = (world.watcher.status(GetJob(JOB, first_part)) for first_part in (0, 1))
    assert (first.name, first.master, first.epoch) == ("a job", None, 3)
    assert (first.parts, first.tally, first.figures) == (parts, ending.tally, ending.figures)
    assert (later.parts, later.parts_total) == (parts[1:], 2)
    assert (later.tally, later.figures) == (Tally(), Figures())
    world.watcher.over(JOB, blocks=True)
    assert not world.watcher.has_jobs


def test_later_cancellation_replaces_neither_first_reason_nor_release(world):
    for reason in ("first", "second"):
        world.watcher.cancel(JOB, reason, release=reason == "first")
        world.rounds(0.25)
    assert JobState.decode(world.lease.payload).cancel == "first"
    world.watcher.over(JOB, blocks=False)
    world.rounds(1)
    assert len(world.ended) == len(NODES)


def test_fetch_of_unfinished_job_is_not_recorded(world):
    before = world.lease
    assert world.watcher.mark_fetched(MarkFetched(JOB)) == Done()
    world.rounds(1)
    assert world.lease == before


def test_watcher_adopts_lease_that_its_own_master_lost_to(world):
    assert world.watcher.has_jobs
    world.rounds(0.25)
    world.watcher.left(JOB, Lease(4, OTHER), "replaced")
    world.watcher.left(JOB, None, "")
    assert [(line.epoch, line.note) for line in world.watcher.lines()] == [(4, "replaced")]


def test_job_is_unknown_once_its_specification_is_deleted(world):
    world.rounds(0.25)
    world.ref_of = lambda name: None
    world.watcher.changed(JOB)
    assert not world.watcher.cancel(JOB, "cancelled")
    assert world.watcher.mark_fetched(MarkFetched(JOB)) == NoJob(JOB)
    assert world.watcher.status(GetJob(JOB)) == NoJob(JOB)


def test_fetch_is_recorded_even_if_watcher_is_busy_with_job(world):
    world.lease = Lease(1, None, 0.0, JobState(None, JobEnd(Progress("done"))).encode())
    assert world.watcher.status(GetJob(JOB)) == Busy()
    world.watcher.mark_fetched(MarkFetched(JOB))
    world.rounds(1)
    assert JobState.decode(world.lease.payload).fetched_at_s
    assert not world.watcher.has_ended("unknown")


def test_deletion_waits_one_turn_per_closer_node_and_is_not_repeated_immediately():
    for me in NODES:
        world = World()
        world.watcher._context = msgspec.structs.replace(world.watcher._context, me=Me(me))
        rank = sorted(NODES, key=lambda node: distance(identifier_of(JOB), node.identifier)).index(
            me
        )
        world.rounds(2 * LEASE_S)
        due_s = world.now + TTL_S + (1 + rank) * TTL_STAGGER_S
        world.watcher.over(JOB, blocks=False)
        world.now = due_s
        # A repeated announcement does not extend the job's lifetime.
        world.watcher.over(JOB, blocks=False)
        world.rounds(0.25)
        assert not world.ended
        world.rounds(1)
        assert len(world.ended) == len(NODES)


def test_own_job_is_neither_listed_nor_taken_over(world):
    world.watcher._is_mine = lambda job_id: True
    world.epoch = None
    world.rounds(3 * LEASE_S)
    assert (world.taken, world.watcher.lines()) == ([], ())


def test_second_fetch_does_not_change_recorded_time():
    fetched_at_s = time.time() - 100
    world = finished_world("done", 200, fetched_at_s=fetched_at_s)
    world.watcher.mark_fetched(MarkFetched(JOB))
    world.rounds(0.5)
    assert JobState.decode(world.lease.payload).fetched_at_s == fetched_at_s


def test_cancellation_does_not_change_record_of_finished_job(world):
    before = world.lease = Lease(1, None, 0.0, JobState(None, JobEnd(Progress("done"))).encode())
    world.watcher.cancel(JOB, "too late")
    world.rounds(0.5)
    assert world.lease == before


def test_finished_job_record_is_reread_once_per_interval():
    world = finished_world("done", 0)
    reads = len(world.past)
    for elapsed_s, expected in [(watcher.REREAD_S - 100, 0), (100, 1), (100, 1)]:
        world.now += elapsed_s
        world.rounds(1)
        assert len(world.past) - reads == expected


def test_final_state_is_cached_only_within_limit(monkeypatch):
    for limit in (0, 1):
        monkeypatch.setattr(watcher, "FINAL_STATES_CACHED_MAX", limit)
        world = finished_world("done", 0)
        assert (world.watcher.status(GetJob(JOB)) == Busy()) == (limit == 0)


def test_long_list_of_parts_is_loaded_from_its_block(world):
    world.rounds(2 * LEASE_S)
    parts = (OutputPart(1, b"part", None),)
    # The fake store returns these bytes for any block.
    world.spec = encode_parts(parts)
    ending = JobEnd(Progress("done"), parts_ref=BlockRef("parts", 1, b""))
    world.lease = Lease(1, None, 0.0, JobState(None, ending).encode())
    world.watcher.over(JOB, blocks=False)
    assert world.watcher.status(GetJob(JOB)) == Busy()
    world.rounds(0.25)
    assert world.watcher.status(GetJob(JOB)).parts == parts


def test_response_of_replaced_master_is_ignored(world):
    world.rounds(2 * LEASE_S)
    world.watcher.step()
    world.watcher.left(JOB, Lease(2, OTHER, LEASE_S), "")
    world.epoch = OVER
    world._finish(world._steps.popleft())
    assert not world.watcher.has_ended(JOB)


def test_pause_between_rounds_grows_with_job_count_within_limits(world, monkeypatch):
    world.rounds(0.25)
    for rate, pause_s in [(100, watcher.PAUSE_S_MIN), (2, 0.5), (0.1, watcher.PAUSE_S_MAX)]:
        monkeypatch.setattr(watcher, "JOBS_PER_S_MAX", rate)
        assert world.watcher.pause_s == pause_s
