"""The decisions of one job's master, with a scripted scheduler and a fake journal."""

from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest
from msgspec.structs import replace
from scheduling_fakes import items, job, member

from map_reduce.dht.records.lease import Lease
from map_reduce.dht.transport.peers import perform
from map_reduce.errors import Unreachable
from map_reduce.messages import (
    CUT_OFF,
    Allowance,
    AttemptsRunning,
    BlockRef,
    Busy,
    CallWork,
    Done,
    EndJob,
    GetRestoredWork,
    JobFinished,
    MapWork,
    NoJob,
    OutputPart,
    Progress,
)
from map_reduce.messages.timeouts import RENEWALS_PER_LEASE
from map_reduce.scheduling.effects import ThreadGroup, as_steps
from map_reduce.scheduling.jobs.effects import Allow, Commit, Finish, Share, Start, Stop, Withdraw
from map_reduce.scheduling.jobs.events import (
    Cancel,
    Committed,
    NodesKnown,
    NodeSlots,
    TakenOver,
    Tick,
)
from map_reduce.scheduling.jobs.stored_state import JobEnd
from map_reduce.scheduling.master import master as master_module
from map_reduce.scheduling.master.journal import FencedError
from map_reduce.scheduling.master.leases import LeasePolicy
from map_reduce.scheduling.master.master import EVENTS_PER_RUN_MAX, JobMaster
from map_reduce.scheduling.master.orders import strip_quota_lease

ME, OTHER = member(1), member(2)
LEASE_S = 3.0 * RENEWALS_PER_LEASE
SPEC, FIRST = job(items(0)), NodesKnown(())
REPORT = AttemptsRunning("job", OTHER, ())
BATCH, ENDING = Commit(7, (), None, None, ()), JobEnd(Progress("done", elapsed_s=4.0))


class FakeJournal:
    """A journal that logs its operations, and raises the queued ``errors`` from them."""

    epoch = naming_epoch = stage = 0
    wrote_s = renewed_s = 0.0
    had_gpus, lease_s = False, LEASE_S

    def __init__(self):
        self.log, self.errors, self.lease, self.start_stage = [], [], Mock(length_s=LEASE_S), Mock()
        self.state = SimpleNamespace(cancel="", ending=None, had_gpus=False, stages=["old", "new"])

    def _run(self, operation, result=None):
        yield from ()
        self.log.append(operation)
        if self.errors:
            raise self.errors.pop(0)
        return result

    def claim(self, seen_epoch):
        yield from self._run("claim")
        self.epoch = self.naming_epoch = seen_epoch + 1
        return True

    def write(self, batch):
        yield from self._run(batch)
        self.state.ending = batch.ending

    def renew(self):
        yield from self._run("renew")
        self.state.had_gpus = self.had_gpus

    def resign(self):
        return self._run("resign")

    def read_stage_ends(self):
        return as_steps(list)

    def read_ledger(self, splits, partitions):
        return as_steps(lambda: "ledger")

    def find_unresponsive_members(self):
        return as_steps(lambda: (OTHER.address,))


class World:
    """A master's collaborators. The scheduler executes any event that is a list of effects."""

    def __init__(self, monkeypatch):
        self.now_s, self.spec, self.holdings, self.journal = 0.0, SPEC, {}, FakeJournal()
        self.events, self.left, self.background, self.effects = [], [], [], []
        self.orders = Mock()
        self.scheduler = SimpleNamespace(
            handle=self._handle,
            parts_ready=0,
            awaits_gpus=False,
            had_gpus=False,
            calls=None,
            stream=None,
            epoch=1,
            timeline="timeline",
            ledger=SimpleNamespace(stage="stage"),
            progress=lambda now_s: Progress(),
        )
        self.stages = Mock(
            number=0,
            elapsed_s=1.0,
            progress=lambda own: own,
            check_broadcast=lambda ending, ledger: ending,
            job_end=lambda ending: ending,
        )
        self.stages.start_stage.return_value = SPEC, SimpleNamespace(number=0)
        for method in ("stage_end", "needs_restart", "obsolete_data", "build_cache_entry"):
            getattr(self.stages, method).return_value = None
        self.context = Mock(
            clock=SimpleNamespace(now_s=lambda: self.now_s),
            me=SimpleNamespace(member=ME),
            nodes=tuple,
            leases=LeasePolicy(LEASE_S),
            limits=SimpleNamespace(timeout_s=1.0, allowance_lease_s=1.0),
            run=self._run,
            driver=SimpleNamespace(start=self._run, finish=list),
            note_past=lambda entry: b"history",
        )
        self.context.scheduler.return_value = self.scheduler
        for name, fake in {
            "read_specification": lambda ref: as_steps(lambda: self.spec),
            "collect_holdings": lambda context, journal, written: as_steps(
                lambda: TakenOver((), written, self.holdings)
            ),
            "Birth": SimpleNamespace(decode=lambda *args: None),
            "Journal": lambda *args: self.journal,
            "StageSequence": lambda *args, **options: self.stages,
            "Orders": lambda *args: self.orders,
        }.items():
            monkeypatch.setattr(master_module, name, fake)

    def create(self, epoch=0):
        self.master = JobMaster(
            self.context,
            "job",
            None,
            Lease(epoch, OTHER),
            lambda master, lease: self.left.append(lease),
        )
        return self.master

    def begin(self, epoch=0):
        self.create(epoch).begin()
        return self.master

    def tick(self, now_s):
        self.now_s = now_s
        list(self.master.tick())
        self.settle()

    def settle(self):
        """Run the writes and other steps that were started in the background."""
        while self.background:
            perform(self.background.pop(0), lambda effect: self.effects.append(effect) or {})

    def _run(self, group, steps):
        if group in (ThreadGroup.MASTERS, ThreadGroup.EVENTS):
            perform(steps, lambda sleep: self.effects.append(self.master.is_stuck))
        else:
            self.background.append(steps)

    def _handle(self, event, now_s):
        self.events.append(event)
        if isinstance(event, dict):
            vars(self.scheduler).update(event)
        return event if isinstance(event, list) else ()


@pytest.fixture
def world(monkeypatch):
    return World(monkeypatch)


def test_reports_are_accepted_only_between_claim_and_end(world):
    master = world.create()
    assert master.handle_report(REPORT) == NoJob("job")
    world.journal.errors = [Unreachable("down")] * 2
    master.begin()
    assert (world.effects, master.is_stuck, master.final_phase) == ([True, True], False, "")
    assert master.handle_report(REPORT) == Done()
    master.put([replace(BATCH, ending=ENDING)])
    world.settle()
    assert world.events[-1] == Committed(7)
    world.now_s = 100.0
    master.put([Finish(ENDING)])
    assert master.handle_report(REPORT) == JobFinished("job")
    assert (master.ended_s, master.final_phase, master.current_epoch) == (100.0, "done", 1)
    master.close()
    assert (world.left, "resign" in world.journal.log) == ([], False)
    world.context.ended.assert_called_once_with("done")
    world.stages.obsolete_data.assert_called_with(has_ended=True)


@pytest.mark.parametrize("ref", [None, BlockRef("result", 1, b"")])
def test_end_is_announced_once_and_delayed_only_for_inline_results(world, ref):
    master, ending = world.begin(), replace(ENDING, parts=(OutputPart(1, b"", ref),))
    master.put([replace(BATCH, ending=ending)])
    world.settle()
    master.put([Finish(ending)])
    assert world.context.broadcast.called == (ref is not None)
    master.announce_end()
    master.announce_end()
    world.context.broadcast.assert_called_once_with(EndJob("job", blocks=False, past=b"history"))


@pytest.mark.parametrize(
    "holdings", [{}, {OTHER: SimpleNamespace(restored=SimpleNamespace(is_complete=True))}]
)
def test_takeover_applies_stored_cancellation_and_resets_lease_if_old_master_is_dead(
    world, holdings
):
    world.holdings, world.journal.state.cancel = holdings, "stop"
    assert world.begin(epoch=1).current_epoch == 2
    assert world.events == [TakenOver((), "ledger", holdings), Cancel("stop")]
    assert world.journal.lease.reset_stretch.called == (not holdings)


def test_master_of_already_finished_job_leaves_without_scheduling(world):
    world.journal.state.ending = ENDING
    assert not world.begin().was_master
    assert world.left == [Lease(1, None)]


@pytest.mark.parametrize("cause", ["specification", "event", "write"])
def test_unexpected_error_fails_job_instead_of_passing_it_on(world, cause):
    if cause == "specification":
        world.spec = replace(SPEC, job_id="another")
    master = world.begin()
    if cause == "event":
        world.scheduler.handle = None
        master.put(REPORT)
    elif cause == "write":
        world.journal.errors = [ValueError()]
        world.tick(LEASE_S)
    assert (master.final_phase, world.left) == ("failed", [])
    assert world.journal.state.ending.failure.kind == "JobLostError"
    assert master.ended_s is not None


def test_renewal_is_written_when_due_and_ahead_of_pending_batch(world):
    master, log = world.begin(), world.journal.log
    world.tick(2.9)
    assert log == ["claim"]
    world.now_s = 3.0
    master.put([BATCH])
    list(master.tick())
    assert len(world.background) == 1, "only one write runs at a time"
    world.journal.renewed_s, world.journal.state.cancel = 3.0, "stop"
    world.settle()
    assert (log, world.events.count(Committed(7))) == (["claim", "renew", BATCH], 1)
    world.journal.lease.length_s /= 3
    world.tick(4.0)
    assert (log[3:], world.events[-1]) == (["renew"], Cancel("stop"))


def test_failed_write_is_retried_at_next_tick(world):
    master = world.begin()
    world.journal.errors = [Unreachable("down")]
    master.put([BATCH])
    world.settle()
    assert (master.is_stuck, Committed(7) in world.events) == (True, False)
    world.tick(0.1)
    assert (master.is_stuck, world.events[-2:]) == (False, [Tick(), Committed(7)])


def test_fenced_master_leaves_and_handles_no_more_events(world):
    master = world.begin()
    world.journal.errors = [FencedError("job", Lease(2, OTHER))]
    world.tick(LEASE_S)
    master.put(REPORT)
    assert (world.left, world.events) == ([Lease(2, OTHER)], [FIRST, Tick()])


def test_closed_master_resigns_from_unfinished_job(world):
    world.begin().close()
    assert (world.journal.log, world.left) == (["claim", "resign"], [None])


def test_master_whose_lease_has_expired_grants_no_call_quota(world):
    master, world.scheduler.calls = world.begin(), "call limits"
    start = Start(OTHER, "id", MapWork(items(0), 1, calls=CallWork(None, Allowance())), False)
    allow, stop, withdraw, share = (
        Allow(OTHER, "id", Allowance()),
        *(kind(OTHER, "id") for kind in (Stop, Withdraw, Share)),
    )
    always = [call.stop(stop), call.withdraw(withdraw), call.share(share), call.flush()]
    for world.now_s, epoch, expected in [
        (LEASE_S - 0.1, 1, [call.start(start, "stage"), call.update_quota(allow)]),
        (LEASE_S, CUT_OFF, [call.start(strip_quota_lease(start), "stage")]),
    ]:
        world.orders.reset_mock()
        master.put([start, allow, stop, withdraw, share])
        assert (master.current_epoch, world.orders.mock_calls) == (epoch, expected + always)


def test_backlog_is_bounded_and_its_orders_are_sent_in_batches(world, monkeypatch):
    backlog = 2 * EVENTS_PER_RUN_MAX + 1
    monkeypatch.setattr(master_module, "EVENTS_MAX", backlog)
    master, flushed = world.create(), []
    world.orders.flush = lambda: flushed.append(len(world.events) - 1)
    assert all(master.put(number) for number in range(backlog))
    world.journal.epoch, master.state.journal = 1, world.journal
    assert master.handle_report(REPORT) == Busy()
    master.begin()
    assert world.events == [FIRST, *range(backlog)]
    assert flushed == [0, EVENTS_PER_RUN_MAX, 2 * EVENTS_PER_RUN_MAX, backlog]


def test_clients_are_woken_only_by_changes_and_first_gpu_is_written_immediately(world):
    master = world.begin()
    changes = [
        {"parts_ready": 1},
        {},
        {"awaits_gpus": True},
        {"awaits_gpus": False},
        {"had_gpus": True},
    ]
    for change, wakeups in zip(changes, [2, 2, 3, 4, 4], strict=True):
        master.put(change)
        world.settle()
        assert world.context.changes.notify.call_count == wakeups
    assert world.journal.log == ["claim", "renew"]


def test_new_node_is_queried_for_restored_work_again_at_each_tick(world):
    world.begin().put(NodesKnown((NodeSlots(OTHER, 1),)))
    world.settle()
    world.tick(0.1)
    assert [effect.messages for effect in world.effects] == [{OTHER: GetRestoredWork("job")}] * 2


@pytest.mark.parametrize("entry", [None, ("cached", "stored")])
def test_next_stage_starts_after_caching_and_inherits_cancellation(world, entry):
    master = world.begin()
    world.stages.stage_end.return_value = "end"
    world.stages.build_cache_entry.return_value = entry
    master.put([replace(BATCH, ending=ENDING)])
    world.settle()
    master.put(Cancel("stop"))
    master.put([Finish(ENDING)])
    assert world.stages.advance.called == (entry is None)
    world.settle()
    world.stages.advance.assert_called_once_with("end", "new")
    assert (world.events[-2:], master.ended_s) == ([FIRST, Cancel("stop")], None)
    assert world.context.scheduler.call_args.kwargs["timeline"] == "timeline"
    assert [stored.args[0].is_wanted() for stored in world.context.store_stage.call_args_list] == (
        [False] if entry else []
    )


@pytest.mark.parametrize("is_read", [False, True])
def test_job_restarts_only_if_no_results_were_streamed(world, is_read):
    master = world.begin()
    world.stages.needs_restart.return_value = True
    world.scheduler.stream = SimpleNamespace(is_read=is_read)
    master.put([batch := replace(BATCH, ending=ENDING)])
    world.settle()
    assert (world.stages.restart.called, batch in world.journal.log) == (not is_read, is_read)
    if not is_read:
        assert (world.events[-1], world.journal.restarts) == (FIRST, world.stages.restarts)
        assert world.context.scheduler.call_args.kwargs["elapsed_s"] == 4.0


def test_master_adopts_labels_and_result_ttl_of_specification(world):
    labels = {"owner": "ann", "title": "a title", "work_key": "key", "submitted_at_s": 5.0}
    world.spec = replace(SPEC, rules=replace(SPEC.rules, result_ttl_s=9.0), **labels)
    master = world.begin()
    assert (master.result_ttl_s, master.state.name) == (9.0, SPEC.name)
    assert {name: getattr(master.state, name) for name in labels} == labels
