"""``LoopDriver`` with fake links. The tests step the driver manually, without its thread."""

from queue import SimpleQueue
from types import SimpleNamespace
from unittest.mock import ANY, Mock, call

import pytest
from loop_fakes import JOB_ID, Clock, ManualScheduler, make_member
from msgspec.structs import replace

from map_reduce.client.loops import driver, job_status, membership
from map_reduce.client.loops.driver import LoopDriver, RunUpdate
from map_reduce.client.loops.job_status import LoopIdentity
from map_reduce.client.loops.node_links import LinkClearedError, LoopCancelledError
from map_reduce.errors import ClusterError, JobCancelledError, JobLostError, Refused
from map_reduce.messages.identifiers import distance, identifier_of
from map_reduce.messages.jobs import ItemProgress
from map_reduce.messages.loops import LinesPrinted, LinkCleared, LoopCapacity
from map_reduce.messages.tally import Tally
from map_reduce.messages.work import Failure
from map_reduce.scheduling.jobs.tasks import Attempt, MapTask
from map_reduce.scheduling.loops.ledger import ItemOutcomes

RING = sorted(
    map(make_member, range(1, 6)), key=lambda one: distance(identifier_of(JOB_ID), one.identifier)
)
FAILURE = Failure("MapError", "bad item")


class NonBlockingQueue(SimpleQueue):
    def get(self, timeout=None):
        return self.get_nowait()


class Loop:
    def __init__(self, monkeypatch):
        self.clock = Clock(monkeypatch, driver, job_status)
        self.scheduler = ManualScheduler(self.clock)
        for name in (
            "tick",
            "handle_event",
            "update_members",
            "settle_calls",
            "end_calls",
            "finish",
        ):
            setattr(self.scheduler, name, Mock())
        self.scheduler.take_orders = Mock(return_value=[])
        self.session = SimpleNamespace(
            uses_engine=False, loops=set(), loop_capacities={}, flags="", entries=[RING[0].address]
        )
        self.links = []
        self.watch = Mock()
        self.threading = Mock()
        self._patch = monkeypatch.setattr
        self._patch(membership, "RingWatch", self.watch)
        self._patch(driver, "threading", self.threading)
        self._patch(driver, "SimpleQueue", NonBlockingQueue)
        self._patch(driver, "without_secrets", lambda job: replace(job, title="redacted"))

    def start(self, nodes=2, is_embedded=False):
        self._patch(driver, "LocalLink", self._make_link if is_embedded else None)
        self._patch(driver, "RemoteLink", None if is_embedded else self._make_link)
        self.session.is_embedded = is_embedded
        self.session.last_members = RING[:nodes][::-1]
        identity = LoopIdentity(JOB_ID, "map(f)", "title", "ada", 1.0, None)
        self.driver = LoopDriver(self.session, identity, self.scheduler, {})
        self.driver._connect()
        return [*self.links]

    def _make_link(self, session, job_id, member, number, data, listener):
        link = Mock(member=member, number=number, is_silent=False, round_trip_s=0, last_contact_s=0)
        self.links.append(link)
        return link

    def turn(self, after_s=0):
        self.clock.advance(after_s)
        self.driver._run_actions()
        self.driver._step()

    def update_members(self, members):
        self.watch.call_args.args[3](members)
        self.turn()

    def take_updates(self):
        return [self.driver.updates.get() for _ in range(self.driver.updates.qsize())]

    def finish(self, phase="done", failure=None):
        self.driver.close(phase, failure)
        self.driver._run()
        return self.driver.last_state.get()


@pytest.fixture
def loop(monkeypatch):
    return Loop(monkeypatch)


def last_shown(link):
    return link.show.call_args.args[0].job


def test_links_open_in_ring_order_with_cached_capacities(loop):
    loop.session.loop_capacities[RING[1]] = LoopCapacity(3)
    loop.scheduler.record_capacity = Mock(wraps=loop.scheduler.record_capacity)
    links = loop.start(3)
    assert [link.member for link in links] == RING[:3]
    assert [link.number for link in links] == [1, 2, 3]
    assert [link.mock_calls for link in links] == [[call.open()]] * 3
    assert loop.scheduler.pending_nodes == {RING[0], RING[2]}
    loop.scheduler.record_capacity.assert_called_once_with(RING[1], LoopCapacity(3), is_cached=True)
    assert loop.session.loops == {loop.driver}


def test_links_double_only_while_all_slots_are_busy(loop, monkeypatch):
    monkeypatch.setattr(driver, "INITIAL_LINKS", 2)
    first, _ = loop.start(5)
    loop.driver.record_capacity(first, LoopCapacity(1))
    loop.turn(1)
    assert len(loop.links) == 2
    task, node = MapTask(0, size_bytes=0), loop.scheduler.nodes[first.member]
    loop.scheduler.attempts["id"] = Attempt("id", task, node, 0, waits=True)
    loop.turn(1)
    assert [link.member for link in loop.links] == RING[:4]


def test_orders_are_queued_on_their_link_before_it_is_flushed(loop):
    first, second = loop.start()
    loop.scheduler.take_orders.return_value = [(RING[1], "a"), (RING[1], "b")]
    loop.turn()
    assert first.mock_calls[1:] == [call.show(ANY), call.flush()]
    assert second.mock_calls[1:] == [call.queue("a"), call.queue("b"), call.flush()]


def test_turn_runs_queued_actions_and_one_follow_up(loop):
    done = []
    loop.start()
    for _ in range(3):
        loop.driver.call_soon(lambda: done.append("queued"))
    loop.driver.call_soon(lambda: loop.driver.call_soon(lambda: done.append("follow-up")))
    loop.turn()
    assert done == ["queued"] * 3 + ["follow-up"]


@pytest.mark.parametrize("is_embedded", [True, False])
def test_ticks_and_status_follow_their_intervals(loop, is_embedded):
    [link] = loop.start(1, is_embedded)
    scheduler = loop.scheduler
    loop.driver.on_tick = Mock()
    scheduler.metrics.mark = Mock()
    scheduler.record_capacity(link.member, LoopCapacity(3))
    for _ in range(9):
        loop.turn(1 / 16)
    for periodic in (scheduler.tick, loop.driver.on_tick, link.drop_unused_data):
        assert periodic.call_count == 4
    assert link.show.call_count == 2
    assert (loop.driver.progress.phase, loop.driver.progress.elapsed_s) == ("map", 0.5)
    scheduler.metrics.mark.assert_called_with(100.5, scheduler.ledger, ItemProgress(), 0, 3)
    assert scheduler.update_members.mock_calls == ([call(RING[:1])] * 4 if is_embedded else [])
    assert loop.watch.called is not is_embedded


def test_unchanged_state_is_not_published_and_changes_do_not_pile_up(loop):
    loop.start()
    loop.turn()
    loop.scheduler.batches_wanted = 9
    loop.turn()
    for expected in ([6], [9], []):
        assert loop.take_updates() == [RunUpdate([], batches_wanted=count) for count in expected]
        loop.turn()


def test_outcomes_and_failures_are_published_once_even_behind_unread_updates(loop):
    loop.start()
    loop.turn()
    scheduler = loop.scheduler
    scheduler.record_capacity(RING[0], LoopCapacity(3))
    scheduler.round_trip_s = 0.25
    for first in (0, 2, 4):
        scheduler.add_items(first, 2)
    scheduler.complete_next()
    loop.turn()
    scheduler.ledger.fail(FAILURE)
    loop.turn()
    loop.turn(1)
    assert loop.take_updates()[1:] == [
        RunUpdate([ItemOutcomes(0, 2, b"", 0)], 1, 6, 3, 0.25, False, None, 5),
        RunUpdate([], 1, 6, 3, 0.25, True, FAILURE, 5),
    ]
    assert last_shown(loop.links[0]).title == "redacted"
    assert loop.finish().failure == FAILURE
    scheduler.finish.assert_called_once_with(is_done=False)


def test_capacity_updates_median_round_trip_and_latest_contact(loop):
    links = loop.start(5)
    for link, time_s in zip(links, [3, 9, 1], strict=False):
        link.round_trip_s = link.last_contact_s = time_s
        loop.driver.record_capacity(link, LoopCapacity(2))
    loop.turn()
    assert (loop.scheduler.round_trip_s, loop.driver.last_contact_s) == (3, 9)
    assert loop.scheduler.slots == 6
    assert loop.session.loop_capacities == dict.fromkeys(RING[:3], LoopCapacity(2))


def test_scheduler_receives_all_events_except_printed_lines(loop):
    _, link = loop.start()
    loop.driver.record_events(link, ["a", LinesPrinted(None), "b"])
    loop.turn()
    assert loop.scheduler.handle_event.mock_calls == [call(RING[1], "a"), call(RING[1], "b")]


def test_lost_node_is_replaced_as_host_and_retried_after_membership_update(loop):
    lost, other = loop.start()
    loop.driver.record_capacity(lost, LoopCapacity(2))
    loop.turn()
    loop.driver.record_end(lost, Refused("restarted"))
    loop.turn()
    lost.close.assert_called_once_with(ends_loop=False)
    assert (loop.scheduler.slots, loop.session.loop_capacities, len(loop.links)) == (0, {}, 2)
    assert last_shown(other).epoch == 2
    loop.update_members(RING[:3])
    assert [(link.member, link.number) for link in loop.links[2:]] == [(RING[0], 3), (RING[2], 4)]
    loop.scheduler.update_members.assert_called_once_with(RING[:3])


@pytest.mark.parametrize("started", [None, (), (("lane", 2),)])
def test_cleared_link_is_replaced_immediately_and_then_ignored(loop, started):
    [old] = loop.start(1)
    scheduler = Mock()
    loop.scheduler.settle_calls = scheduler.settle_calls
    loop.scheduler.lose = scheduler.lose
    error = LinkClearedError(LinkCleared(started))
    loop.driver.record_end(old, error)
    loop.driver.record_capacity(old, LoopCapacity(2))
    loop.driver.record_events(old, ["late"])
    loop.driver.record_end(old, Refused("late"))
    loop.turn()
    settled = [] if started is None else [call.settle_calls(RING[0], dict(started))]
    assert scheduler.mock_calls == [*settled, call.lose(RING[0], str(error))]
    loop.links[1].flush.assert_called_once()
    loop.scheduler.handle_event.assert_not_called()
    assert loop.scheduler.slots == 0


def test_silent_member_is_dropped_after_consecutive_rounds(loop):
    [link] = loop.start(1)
    tolerated = [True] * driver.UNRESPONSIVE_ROUNDS_MAX
    for link.is_silent in [*tolerated, False, *tolerated, True]:
        link.close.assert_not_called()
        loop.update_members(RING[:1])
    link.close.assert_called_once()
    assert loop.links == [link]
    loop.update_members(RING[:1])
    loop.links[1].is_silent = True
    loop.update_members(RING[:1])
    loop.links[1].close.assert_not_called()


def test_node_that_left_the_ring_is_dropped_only_if_silent(loop):
    silent, responsive = loop.start()
    is_reachable = loop.watch.call_args.args[2]
    silent.is_silent = True
    assert is_reachable()
    loop.update_members([])
    assert (silent.close.called, responsive.close.called) == (True, False)
    responsive.is_silent = True
    assert not is_reachable()


def test_first_responsive_node_joins_the_hosts_only_if_all_are_silent(loop):
    links = loop.start(4)
    loop.turn()
    links[0].is_silent = links[1].is_silent = True
    loop.turn(1)
    links[1].is_silent = False
    loop.turn(1)
    assert [link.show.call_count for link in links] == [3, 0, 2, 0]
    assert last_shown(links[2]).epoch == 2


def test_restarted_host_receives_the_status_again(loop):
    host, _ = loop.start()
    loop.turn()
    loop.driver.record_end(host, Refused("restarted"))
    loop.turn()
    loop.update_members([replace(RING[0], incarnation=1), RING[1]])
    loop.turn(1)
    loop.links[2].show.assert_called_once()


def test_running_status_is_redacted_once_items_are_skipped(loop):
    [link] = loop.start(1)
    loop.turn()
    assert last_shown(link).title == "title"
    loop.scheduler.ledger.count(Tally(records_skipped=1))
    loop.turn(1)
    assert last_shown(link).title == "redacted"


def test_wait_for_gpus_is_logged_once(loop, caplog):
    loop.start()
    loop.update_members(RING[:2])
    assert caplog.messages == []
    loop.scheduler.update_members = lambda _: setattr(loop.scheduler, "awaits_gpus", True)
    loop.update_members(RING[:2])
    loop.update_members(RING[:2])
    [message] = caplog.messages
    assert "GPU" in message


@pytest.mark.parametrize(
    ("error", "is_embedded", "raised", "kind"),
    [
        (LoopCancelledError("why"), False, JobCancelledError, "JobCancelledError"),
        (Refused("why"), True, Refused, "Refused"),
        (ValueError("why"), False, ValueError, "MapReduceError"),
    ],
)
def test_fatal_link_error_aborts_the_loop(loop, error, is_embedded, raised, kind):
    [link] = loop.start(1, is_embedded)
    loop.driver.record_end(link, error)
    assert loop.finish().failure == Failure(kind, "why")
    assert [*map(type, loop.take_updates())] == [RunUpdate, raised, ClusterError]


def test_exception_in_action_aborts_the_loop(loop):
    loop.start()
    error = SystemExit("stop")
    loop.driver.call_soon(Mock(side_effect=error))
    loop.driver._run()
    assert error in loop.take_updates()
    assert loop.driver.is_closing


@pytest.mark.parametrize("phase", ["done", "cancelled", "failed"])
def test_first_close_determines_the_final_state(loop, phase):
    links = loop.start()
    assert not loop.driver.has_calls
    loop.scheduler.add_items(0, 1)
    assert loop.driver.has_calls is True
    loop.driver.close(phase)
    assert not loop.driver.has_calls
    state = loop.finish("failed", FAILURE)
    assert (state.progress.phase, state.failure, state.title) == (phase, None, "title")
    assert last_shown(links[0]).title == "redacted"
    for link in links:
        assert link.mock_calls[-2:] == [call.close(ends_loop=True), call.join(103)]
    loop.scheduler.finish.assert_called_once_with(is_done=phase == "done")
    loop.scheduler.end_calls.assert_not_called()
    loop.watch.return_value.close.assert_called_once()
    assert loop.driver.last_state.get() is None
    assert loop.session.loops == set()


def test_cached_loop_delivers_its_state_after_the_cache_writes(loop, caplog):
    loop.scheduler.has_cache = True
    unconfirmed, confirmed = loop.start()
    unconfirmed.await_cache_writes.return_value = False
    confirmed.await_cache_writes.side_effect = lambda _: loop.driver.last_state.empty()
    assert loop.finish().progress.phase == "done"
    confirmed.await_cache_writes.assert_called_once_with(130)
    loop.scheduler.end_calls.assert_not_called()
    [message] = caplog.messages
    assert message.startswith(f"node {RING[0]} may not have stored the last results of map(f)")


@pytest.mark.parametrize(
    ("has_calls", "is_lost", "turns"), [(True, False, 3), (False, False, 1), (True, True, 1)]
)
def test_failed_cached_loop_waits_briefly_for_its_calls(loop, has_calls, is_lost, turns):
    loop.scheduler.has_cache = True
    loop.scheduler.has_calls_to_await = has_calls
    [link] = loop.start(1)

    def flush():
        loop.clock.advance(1)
        loop.driver.record_events(link, ["result"])

    link.flush = flush
    if is_lost:
        loop.watch.call_args.args[4](JobLostError("lost"))
    assert loop.finish("failed", FAILURE).failure.message == ("lost" if is_lost else "bad item")
    loop.scheduler.end_calls.assert_called_once()
    assert loop.scheduler.handle_event.call_count == turns


def test_wait_allows_time_for_cache_writes_and_never_joins_its_own_thread(loop):
    loop.start()
    thread = loop.threading.Thread.return_value
    loop.driver.wait()
    loop.scheduler.has_cache = True
    loop.driver.wait()
    loop.threading.current_thread.return_value = thread
    loop.driver.wait()
    assert thread.join.mock_calls == [call(4), call(36)]
