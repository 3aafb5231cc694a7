"""The queue and bookkeeping of ``InlinePool``, with a fake in place of the user's code."""

import itertools
import math
import random
import weakref
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace
from worker_orders import order

from map_reduce.errors import Refused
from map_reduce.job import Cache
from map_reduce.messages.calls import Allowance, CallStatus
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.work import Counts, Failed, Functions, MapOutput, Running, TaskRules
from map_reduce.workers import inline
from map_reduce.workers.call_channel import CallStreamLink
from map_reduce.workers.interface import Assignment, downloads_folder

OUTPUT = MapOutput("name", (), Counts())


class Harness:
    """An inline pool whose attempts call ``body`` with their order, output path and tracker."""

    def __init__(self, scratch):
        self.pool = inline.InlinePool("node", scratch)
        self.functions = self.pool.register_functions(None, None)
        self.body = lambda *_: (OUTPUT, None)
        self.ended_jobs = []

    def submit(self, job="a", task=0, phase="map", **fields):
        functions = Functions(self.functions.token, None, b"")
        made = order(None, [], job_id=job, task=task, phase=phase, functions=functions)
        made = replace(made, rules=TaskRules(timeout_s=5, memory_mb_max=9))
        self.pool.submit(task := Assignment(made, LocalInput(), mock.Mock(), **fields))
        return task

    def run(self, body, **fields):
        self.body, task = body, self.submit(**fields)
        assert self.pool.run_next("a")
        return task.ended.call_args.args


@pytest.fixture
def harness(scratch, monkeypatch):
    monkeypatch.setattr(inline, "assemble_functions", lambda functions: functions)
    made = Harness(scratch)
    monkeypatch.setattr(inline.inline, "end_job", made.ended_jobs.append)
    monkeypatch.setattr(
        inline,
        "run_order",
        lambda order, _, output, tracker, *rest: made.body(order, output, tracker),
    )
    return made


def test_queue_matches_a_list_under_random_operations(harness):
    rng, pool, queued, finished, tasks = random.Random(1), harness.pool, [], [], []
    for number in range(200):
        job = rng.choice("ab")
        own = [task for task in queued if task.job.job_id == job]
        action = rng.choice(["submit"] * 5 + ["run", "run", "withdraw", "stop", "stop all"])
        if action == "submit" or not tasks:
            tasks.append(harness.submit(job, number))
            queued.append(tasks[-1])
            continue
        chosen = rng.choice(tasks[-4:])
        removed, attempt = [chosen], chosen.order.attempt
        if action == "run":
            assert not pool.run_next(job, unless=lambda: True)
            assert pool.run_next(job) == bool(own)
            finished += (removed := own[:1])
        elif action == "withdraw":
            assert pool.withdraw(attempt) == (chosen in queued)
        elif action == "stop":
            pool.stop(attempt.job_id, "map", attempt.task)
        else:
            pool.stop(job)
            removed = own
        queued = [task for task in queued if task not in removed]
        assert pool.busy() == len(queued)
    assert [task.ended.call_count for task in tasks] == [task in finished for task in tasks]
    assert len({task.number for task in tasks}) == len(tasks)


def test_running_attempt_blocks_only_its_job_and_can_be_stopped(harness, monkeypatch):
    monkeypatch.setattr(inline, "ProgressTracker", lambda: mock.Mock(records=3, bytes_in=40))
    pool, seen = harness.pool, []
    first, _, other = harness.submit("a"), harness.submit("a", 1), harness.submit("b")

    def body(order, output, tracker):
        if order.attempt.job_id == "a":
            seen.append((pool.busy(), pool.run_next("a"), pool.run_next("b")))
            for further in [("map", 1), ("map", 0), ("map", 1)]:
                pool.stop("a", *further)
                seen.append((tracker.is_stopped, pool.running()))
        return OUTPUT, None

    harness.body = body
    assert pool.run_next("a")
    running = (Running(first.order.attempt, 3, 40),)
    assert seen == [(3, False, True), (False, running), (True, ()), (True, ())]
    assert (first.ended.call_count, other.ended.call_count, pool.busy()) == (0, 1, 0)


def test_check_is_not_listed_as_running_and_is_cleaned_up_with_its_job(harness):
    harness.body = lambda *_: (OUTPUT, harness.pool.running())
    task = harness.submit("check-a-1", phase="check")
    assert harness.pool.run_next("check-a-1")
    assert task.ended.call_args.args[1] == ()
    harness.pool.close()
    assert harness.ended_jobs == ["a"]


def test_subscriber_is_woken_only_for_its_job_while_subscribed(harness):
    with harness.pool.subscribe("a", wake := mock.Mock()):
        for job in "aba":
            harness.submit(job)
    harness.submit("a")
    assert wake.call_count == 2


def test_functions_are_kept_until_the_whole_job_stops_or_the_pool_closes(harness):
    pool, kept = harness.pool, weakref.WeakValueDictionary()
    for job in "ab":
        kept[job] = functions = pool.register_functions(None, None)
        pool.keep(job, functions)
    del functions
    pool.stop("a", "map")
    assert [*kept] == ["a", "b"]
    pool.stop("a")
    assert [*kept] == ["b"]
    pool.close()
    assert not kept


def test_close_cleans_up_started_jobs_once_and_rejects_attempts(harness, scratch):
    for job in "aabc":
        harness.submit(job)
    for job in "ab":
        harness.pool.run_next(job)
        downloads_folder(scratch, job).mkdir()
    harness.pool.clean_up("b")
    harness.pool.close()
    assert (harness.ended_jobs, harness.pool.busy(), [*scratch.iterdir()]) == (["b", "a"], 0, [])
    with pytest.raises(Refused):
        harness.submit()


def test_attempt_has_no_limits_and_its_files_outlive_its_folder(harness, scratch, monkeypatch):
    monkeypatch.setattr(inline, "time", SimpleNamespace(monotonic=itertools.count(10, 3).__next__))
    entries, look_up = {}, mock.Mock()

    def body(order, output, tracker):
        assert (order.rules.timeout_s, order.rules.memory_mb_max) == (math.inf, 0)
        assert tracker.open_journal.parent == output.parent
        assert tracker.request_cached_results is look_up
        output.write_text("entry")
        tracker.on_entry("name", output)
        output.write_text("output")
        return OUTPUT, output

    outcome, path = harness.run(body, made_entry=entries.__setitem__, look_up=look_up)
    assert outcome == replace(OUTPUT, counts=Counts(wall_s=3))
    assert (path.read_text(), entries["name"].read_text()) == ("output", "entry")
    assert {*scratch.iterdir()} == {path, entries["name"]}


def test_failure_is_retried_only_if_input_is_lost_or_it_is_unconfirmed(harness):
    for fields in [{}, {"lost_sources": ("source",)}, {"doubtful": (1,)}]:
        failed = Failed(None, retry=True, is_local=True, **fields)
        outcome, _ = harness.run(mock.Mock(return_value=(failed, None)))
        assert outcome.retry == outcome.is_local == bool(fields)


def test_exit_is_reported_and_raised_but_other_errors_are_only_reported(harness):
    outcome, output = harness.run(mock.Mock(side_effect=ValueError))
    assert (type(outcome), output) == (Failed, None)
    for error in (SystemExit, KeyboardInterrupt):
        harness.body, task = mock.Mock(side_effect=error), harness.submit()
        with pytest.raises(error):
            harness.pool.run_next("a")
        assert (type(task.ended.call_args.args[0]), harness.pool.busy()) == (Failed, 0)


def test_token_is_read_from_file_and_unknown_token_is_rejected(harness, tmp_path):
    for token, expected in [(harness.functions.token, MapOutput), (b"unknown", Failed)]:
        (tmp_path / "token").write_bytes(token)
        task = harness.submit()
        task.local = LocalInput(functions=tmp_path / "token")
        harness.pool.run_next("a")
        assert type(outcome := task.ended.call_args.args[0]) is expected
    assert "belongs to another program" in repr(outcome)


def test_state_is_guarded_only_for_a_cache_without_version(harness, monkeypatch):
    guard, pool = mock.Mock(), harness.pool
    monkeypatch.setattr("map_reduce.execution.cache.state_guard.StateGuard", lambda _: guard)
    for cache in (None, Cache(version="1"), Cache()):
        assert guard.mock_calls == []
        harness.functions = pool.register_functions(None, cache)
        with pool.subscribe("a", bool):
            harness.run(harness.body)
    with pool.subscribe("a", bool):
        pass
    with pool.subscribe("a", bool):
        harness.run(harness.body)
        pool.clean_up("a")
    assert guard.mock_calls == [mock.call.check(), mock.call.end_wait(), mock.call.check()]


def test_link_is_forwarded_in_order_and_watcher_reports_status(harness, monkeypatch):
    monkeypatch.setattr(inline, "threading", threads := mock.MagicMock())
    threads.Event.return_value.wait.side_effect = [False, False, True]
    statuses, quota = [], Allowance(version=2, calls=5)
    link = CallStreamLink(Allowance(version=1), lambda: 0.0, statuses.append, mock.Mock())
    link.reply([b"a", b"b"])
    for name in "cd":
        link.feed(SimpleNamespace(is_idle=False), (name,))

    def body(order, output, tracker):
        assert tracker.allowance[0].version == 1
        assert [tracker.reply_parts.get_nowait() for _ in "ab"] == [b"a", b"b"]
        assert [tracker.inbox.get_nowait()[1] for _ in "cd"] == [("c",), ("d",)]
        link.update_quota(quota)
        link.feed(SimpleNamespace(is_idle=True, attempt=order.attempt), ())
        assert tracker.inbox.get_nowait()[0].ends
        tracker.window = mock.Mock()
        threads.Thread.call_args.kwargs["target"]()
        return OUTPUT, tracker.window.end_partial_output_if_due.call_count

    outcome, window_checks = harness.run(body, calls=link)
    assert (window_checks, statuses) == (2, [CallStatus(quota)] * 2), outcome
    calls = [name for name, *_ in threads.mock_calls if name.endswith(("start", "set", "join"))]
    assert calls == ["Thread().start", "Event().set", "Thread().join"]


def test_attempt_without_link_has_a_watcher_only_if_it_is_cached(harness, monkeypatch):
    monkeypatch.setattr(inline, "threading", threads := mock.MagicMock())
    for cache, watchers in [(None, 0), ("cache", 1)]:
        task = harness.submit()
        task.order = replace(task.order, work=replace(task.order.work, cache=cache))
        harness.pool.run_next("a")
        assert threads.Thread.call_count == watchers
