"""What ``LoopRun`` passes to its scheduler, and how it interprets its driver's updates."""

import math
import threading
from queue import SimpleQueue
from types import SimpleNamespace
from unittest.mock import ANY, MagicMock, Mock, call

import pytest
from loop_fakes import make_member

from map_reduce import Options
from map_reduce.client.history import replay
from map_reduce.client.jobs import sigterm
from map_reduce.client.loops import run as run_module
from map_reduce.client.loops.dependencies import BatchDependencies, CodeBytes, SharedBytes
from map_reduce.client.loops.driver import RunUpdate
from map_reduce.client.loops.run import CallItem, LoopRun
from map_reduce.errors import ClusterError, ConfigError, InputTypeError, MapError
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.job import Job
from map_reduce.messages import names
from map_reduce.messages.calls import CallLimits
from map_reduce.messages.identifiers import UNCHECKED
from map_reduce.messages.splits import BlockRef
from map_reduce.messages.tally import Tally
from map_reduce.messages.timeouts import QUOTA_LEASE_S
from map_reduce.messages.work import Failure, Functions, SideInput
from map_reduce.pickling import dumps
from map_reduce.plan.labels import StepLabel
from map_reduce.scheduling.loops import call_streams
from map_reduce.scheduling.loops.ledger import ItemOutcomes
from map_reduce.scheduling.loops.scheduler import LoopSettings

FAILURE = Failure("MapError", "bad item")


class Fakes:
    def __init__(self, monkeypatch):
        self.session = Mock(
            inline=None,
            is_embedded=False,
            uses_engine=False,
            certificate_name="ada",
            plain_loops=set(),
        )
        self.session.cluster = SimpleNamespace(task_timeout_s_max=60, attempts_max=3)
        self.batches = []
        self.scheduler = Mock(
            batches_wanted=6, has_cache=False, add=lambda *new: self.batches.extend(new)
        )
        self.driver = Mock(
            updates=SimpleQueue(), is_closing=False, call_soon=lambda action: action()
        )
        self.driver.last_state.get.return_value = None
        self.new_scheduler = Mock(return_value=self.scheduler)
        self.new_driver = Mock(return_value=self.driver)
        monkeypatch.setattr(run_module, "BatchScheduler", self.new_scheduler)
        monkeypatch.setattr(call_streams, "CallStreamScheduler", self.new_scheduler)
        monkeypatch.setattr(run_module, "LoopDriver", self.new_driver)

    def start(self, options=None, **arguments):
        loop = LoopFunction(abs, StepLabel(1, "step 1, map(abs) at job.py:3"))
        self.job = Job(loop, loop, None, "map(abs)", options or Options())
        run = LoopRun(self.session, self.job, **arguments)
        self.settings = self.new_scheduler.call_args.args[0]
        _, self.identity, _, self.data = self.new_driver.call_args.args
        return run


@pytest.fixture
def fakes(monkeypatch):
    return Fakes(monkeypatch)


@pytest.fixture
def needs():
    code = CodeBytes(b"code", b"imports", (("KEY", b"secret"),), b"modules")
    return BatchDependencies(code, (SharedBytes(b"shared"),))


def test_arguments_become_settings_and_identity(fakes):
    avoided = [make_member(2), make_member(1)]
    run = fakes.start(
        length=9,
        avoided=avoided,
        workers_max=5,
        untaken_bytes_max=77,
        has_default=True,
        prints_here=True,
        sends_early_results=True,
    )
    rules = fakes.settings.rules
    assert fakes.settings == LoopSettings(
        run.id, rules, 3, QUOTA_LEASE_S, 9, 5, "map(abs)", 77, False, True
    )
    assert (rules.timeout_s, rules.sends_lines) == (60, True)
    assert rules.avoided_nodes == (make_member(1), make_member(2))
    step = "map(abs) at job.py:3"
    assert fakes.identity == (run.id, "map(abs)", ANY, "ada", ANY, 9, step, True, None)
    assert run.latest == RunUpdate(batches_wanted=6)
    assert run.progress is fakes.driver.progress
    fakes.start()
    assert not fakes.settings.rules.sends_lines
    assert fakes.session.plain_loops == {run.id}


def test_inline_run_has_one_worker_and_no_lease(fakes):
    fakes.session.configure_mock(inline=Mock(), is_embedded=True)
    fakes.start(Options(timeout_s=5, gpus_per_worker=1), workers_max=4, prints_here=True)
    settings = fakes.settings
    assert (settings.workers_max, settings.lease_s, settings.is_inline) == (1, math.inf, True)
    rules = settings.rules
    assert (rules.timeout_s, rules.gpus_per_worker, rules.sends_lines) == (5, 0, False)


def test_only_cached_embedded_run_saves_results_on_sigterm(fakes, monkeypatch):
    save = Mock()
    monkeypatch.setattr(sigterm, "save_call_results_on_sigterm", save)
    for is_embedded, has_cache in [(False, True), (True, False), (True, True)]:
        save.assert_not_called()
        fakes.session.is_embedded = is_embedded
        fakes.scheduler.has_cache = has_cache
        fakes.start(limits=CallLimits(2), has_answers=has_cache)
        fakes.new_scheduler.assert_called_with(ANY, CallLimits(2), ANY, has_answers=has_cache)
    save.assert_called_once_with(fakes.session)


def test_unsuitable_session_is_rejected(fakes):
    run = fakes.start()
    fakes.session.uses_engine = True
    with pytest.raises(ConfigError, match="on an engine"):
        fakes.start(Options(workers_per_node=1))
    fakes.session.check_usable.side_effect = ClusterError("closed")
    for action in (fakes.start, lambda: run.receive(0)):
        with pytest.raises(ClusterError, match="closed"):
            action()


def test_batches_are_numbered_and_refer_to_their_dependencies(fakes, needs):
    code, [shared], _ = needs
    code.avoided = [make_member(1)]
    shared.avoided = [make_member(2)]
    run = fakes.start()
    run.add([1, 2, 3], needs)
    with pytest.raises(InputTypeError):
        run.add([4, threading.Lock()], needs)
    size_bytes = run.add([4, 5], needs, 0.5)
    _, batch = fakes.batches
    assert (run.items_added, run.batches_in_flight) == (5, 2)
    assert (batch.split.first_index, batch.split.count, batch.split.keyed) == (3, 2, False)
    assert (batch.item_s, len(batch.split.data)) == (0.5, size_bytes)
    assert batch.avoided == {make_member(1), make_member(2)}
    assert batch.data == (code, shared)
    ref = BlockRef(names.loop_data(run.id, code.name), 4, UNCHECKED)
    assert batch.functions == Functions(
        b"", ref, code.name.encode(), b"imports", (("KEY", b"secret"),), b"modules"
    )
    assert batch.side_inputs == (SideInput(0, shared.make_reference(run.id)),)


def test_each_call_is_a_batch_that_keeps_only_its_own_data_alive(fakes, needs):
    run = fakes.start(limits=CallLimits(2))
    calls = [CallItem(3, bytes(5000), b"a"), CallItem(7, 1, b"b")]
    size_bytes = run.add_calls(calls, needs, ("token",))
    assert size_bytes == sum(batch.size_bytes for batch in fakes.batches)
    found = [
        (one.split.first_index, one.split.count, one.digest, one.tokens) for one in fakes.batches
    ]
    assert found == [(3, 1, b"a", ("token",)), (7, 1, b"b", ("token",))]
    assert run.batches_in_flight == 2
    own = fakes.data[names.last_part(fakes.batches[0].split.ref.name)]
    assert fakes.batches[0].data == (needs.code, *needs.shared, own)
    del own, fakes.batches[0]
    assert set(fakes.data) == {needs.code.name, needs.shared[0].name}


def test_large_data_is_uploaded_unless_it_is_a_new_argument_of_medium_size(fakes, monkeypatch):
    monkeypatch.setattr(run_module, "LARGE_BYTES_MIN", 10)
    monkeypatch.setattr(run_module, "NEW_ARGUMENT_BYTES_MIN", 20)
    upload = fakes.session.uploads.make_upload_callback
    run = fakes.start()

    def make_needs(code_size, *sizes):
        code = CodeBytes(bytes(code_size), b"", ())
        return BatchDependencies(code, tuple(SharedBytes(bytes(size)) for size in sizes))

    def list_uploads(needs):
        upload.reset_mock()
        run.add([1], needs)
        return [(len(one.args[0]), one.kwargs["are_functions"]) for one in upload.mock_calls]

    assert list_uploads(make_needs(11, 9, 10)) == [(11, True), (10, False)]
    later = make_needs(12, 19, 20)
    assert list_uploads(later) == [(12, True), (20, False)]
    assert list_uploads(later) == [(19, False)]
    fakes.session.is_embedded = True
    assert list_uploads(make_needs(30, 30)) == []


@pytest.mark.parametrize(("limits", "needed"), [(None, 4), (CallLimits(3), 6)])
def test_memory_limit_applies_only_if_enough_batches_are_queued(
    fakes, needs, monkeypatch, limits, needed
):
    run = fakes.start(limits=limits)
    size_bytes = sum(run.add([1], needs) for _ in range(needed))
    monkeypatch.setattr(run_module, "AHEAD_BYTES_MAX", size_bytes)
    run.latest = RunUpdate(slots=2)
    assert not run.has_memory_for_items
    for run.latest in (RunUpdate(slots=2, bytes_done=1), RunUpdate(slots=2, batches_done=1)):
        assert run.has_memory_for_items


def test_receive_drains_updates_and_defers_an_error(fakes):
    run = fakes.start()
    assert run.receive(0) == []
    fakes.scheduler.ledger.tasks_done = 4
    fakes.driver.updates.put(RunUpdate(["a"]))
    assert run.receive(0) == ["a"]
    run.wake()
    assert fakes.driver.updates.qsize() == 1
    for update in (RunUpdate(["b", "c"]), None, RunUpdate(["d"], slots=5), SystemExit("stop")):
        fakes.driver.updates.put(update)
    assert run.has_outcomes
    assert run.receive(0) == ["b", "c", "d"]
    assert not run.has_outcomes
    assert run.latest == RunUpdate(slots=5)
    with pytest.raises(SystemExit, match="stop"):
        run.receive(0)


def test_failure_is_raised_after_the_earlier_outcomes(fakes):
    run = fakes.start()
    fakes.driver.updates.put(RunUpdate(["a"], failure=FAILURE))
    fakes.driver.updates.put(ClusterError("closed"))
    assert run.receive(0) == ["a"]
    with pytest.raises(MapError, match="bad item"):
        run.receive(0)
    fakes.driver.close.assert_called_once_with("failed", FAILURE)


def test_inline_run_makes_a_call_only_if_no_outcome_is_waiting(fakes):
    pool = fakes.session.inline = MagicMock()
    run = fakes.start()
    run.receive(0)
    pool.subscribe.assert_called_once_with(run.id, run.wake)
    for done in (0, 1):
        fakes.scheduler.ledger.tasks_done = done
        assert pool.run_next.call_args.kwargs["unless"]() is bool(done)


def test_close_cancels_the_run_and_releases_its_callback(fakes):
    fakes.session.inline = Mock()
    run = fakes.start()
    run.watch(print)
    assert fakes.driver.on_tick is print
    run.close()
    assert fakes.driver.on_tick is not print
    fakes.driver.close.assert_called_once_with()
    fakes.session.inline.clean_up.assert_called_once_with(run.id)


def test_unpickle_joins_lists_and_omits_repeated_results(fakes):
    results = dumps(([], [1, 2, 3])) + dumps(([], [4]))
    assert fakes.start().unpickle(ItemOutcomes(5, 7, results, 0, repeated=2)) == [3, 4]


def test_contact_is_lost_only_after_an_earlier_contact(fakes):
    run = fakes.start()
    for contact_s in (0, 4, 5, 6):
        fakes.driver.last_contact_s = contact_s
        assert run.lost_contact_before(5) is (contact_s == 4)


def test_items_without_calls_are_reported_to_the_scheduler(fakes):
    run = fakes.start()
    run.record_taken([1, 4])
    run.record_reused(3, {"tokens": 8})
    run.end_call_range()
    run.record_copies([ItemOutcomes(0, 1, b"", 0), ItemOutcomes(1, 2, b"", 0, [1], ["bad"])])
    assert fakes.scheduler.mock_calls == [
        call.ledger.record_taken([1, 4]),
        call.ledger.record_reused(3, {"tokens": 8}),
        call.end_call_range(),
        call.ledger.record_copies(2, ["bad"]),
    ]


def test_finish_stores_failed_and_skipped_calls_for_replay(fakes, monkeypatch):
    monkeypatch.setattr(replay, "list_failed_calls", lambda *sources: sources)
    for failure, tally in [(None, Tally()), (FAILURE, Tally()), (None, Tally(skipped=("bad",)))]:
        monkeypatch.setattr(replay, "store_for_replay", store := Mock())
        state = SimpleNamespace(failure=failure, tally=tally)
        fakes.driver.last_state.get.return_value = state
        run = fakes.start()
        assert run.finish() is run.last_state is state
        fakes.driver.close.assert_called_with("done", None)
        stored = [call(run.id, fakes.job, (failure, tally))] if failure or tally.skipped else []
        assert store.mock_calls == stored


def test_finish_does_nothing_if_the_run_or_its_session_is_closed(fakes):
    for flag in (True, False):
        fakes.driver.is_closing = fakes.session.is_open = flag
        assert fakes.start().finish() is None
    fakes.driver.close.assert_not_called()


def test_warning_is_found_by_its_subject(fakes):
    fakes.scheduler.ledger.tally.warnings = (("a", "first"), ("b", "second"))
    assert [*map(fakes.start().get_warning, "bc")] == ["second", None]
