"""How a task runner connects an attempt to its fetcher, pool and stores, without threads."""

from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace
from scheduling_fakes import items, member

from map_reduce.messages import (
    AdoptJob,
    Allowance,
    AttemptEnded,
    AttemptId,
    BlockRef,
    CallWork,
    Counts,
    DeleteStageData,
    Done,
    Functions,
    GetOutput,
    KeptOutput,
    MapOutput,
    MapWork,
    OutputPart,
    PartialOutputsReady,
    Rejected,
    Rest,
    SetCallQuota,
    Skipping,
    StartAttempt,
    StopAttempt,
    TaskRules,
    WrittenLine,
    names,
)
from map_reduce.messages.local_files import (
    BAD_RECORDS_FILE,
    PARTIAL_OUTPUT_FILE,
    SPOOL_FILE,
    LocalInput,
)
from map_reduce.messages.splits import PartItems, SourcePart
from map_reduce.messages.work import PartSpan
from map_reduce.scheduling.effects import as_steps
from map_reduce.scheduling.runner import runner as runner_module
from map_reduce.scheduling.runner.reporter import MasterContact
from map_reduce.scheduling.runner.runner import ExecutorObservers, TaskRunner, TaskRunnerSettings

ME = member(1)
OUTPUT = MapOutput(
    "", (), Counts(bytes_in=5), kept=KeptOutput(OutputPart(1, b"", None, span=PartSpan(0, 0, 2)))
)


def calls(cache_key="", is_repeat=False):
    return CallWork(SimpleNamespace(cache_key=cache_key), Allowance(), is_repeat)


def order(task=0, job_id="job", stage=0, split=items(0), **work):  # noqa: B008
    attempt = AttemptId(job_id, "map", task, 0, stage=stage)
    return StartAttempt(
        attempt,
        2,
        ME.address,
        Functions(b"", None, b""),
        MapWork(split, 1, **work),
        TaskRules(timeout_s=1),
        False,
    )


class Node:
    """A task runner with mock collaborators. Background steps run when the test settles it."""

    def __init__(self):
        self.background, self.reports, self.submitted, self.stored = [], [], [], []
        self.pool, self.restored = Mock(slots=9, submit=self.submitted.append), Mock()
        self.fetcher, self.journals, self.observers = Mock(), Mock(), ExecutorObservers()
        self.fetcher.fetch.side_effect = lambda order: as_steps(LocalInput)
        self.journals.open_call_results.side_effect = lambda job_id, calls: Mock()
        self.outputs = Mock(
            check_capacity=str,
            put=self._put,
            put_bad_records=self._put,
            put_spool=self._put,
            digests=False,
            compresses=True,
        )
        sender = Mock(put=lambda peer, key, report, on_response: self.reports.append(report))
        self.runner = TaskRunner(
            me=SimpleNamespace(member=ME),
            clock=SimpleNamespace(now_s=float),
            driver=SimpleNamespace(
                start=lambda group, steps: self.background.append(steps), finish=list
            ),
            pool=self.pool,
            fetching=lambda is_wanted: self.fetcher,
            outputs=self.outputs,
            masters=MasterContact(sender, None, lambda job_id: False),
            settings=TaskRunnerSettings(99, 30.0),
            observers=self.observers,
            journals=lambda: self.journals,
            restored=self.restored,
        )

    def _put(self, order, outcome, path):
        self.stored += filter(None, [path])
        return as_steps(lambda: outcome)

    def settle(self):
        while self.background:
            list(self.background.pop(0))

    def start(self, order):
        assert self.runner.start(order) == Done()
        self.settle()
        return self.submitted[-1]


@pytest.fixture
def node():
    return Node()


def test_input_is_fetched_only_if_it_is_not_all_local(node):
    def cache(*ranges):
        return SimpleNamespace(split=SimpleNamespace(ranges=ranges))

    ref = BlockRef("block", 1, b"")
    node.fetcher.find_functions_file.side_effect = [None, "file"]
    with_code = replace(order(), functions=Functions(b"", ref, b""))
    local = [order(), order(calls=calls()), order(cache=cache()), with_code]
    remote = [
        with_code,
        order(split=PartItems(b"", ref, 1)),
        order(split=PartItems(b"", None, 1, pieces=(ref,))),
        order(cache=cache("range")),
        order(calls=calls("key")),
        order(calls=calls(is_repeat=True)),
        replace(order(), side_inputs=("table",)),
    ]
    for task, started in enumerate(remote + local):
        assignment = node.start(replace(started, attempt=order(task).attempt))
        assert node.fetcher.fetch.call_count == min(task + 1, len(remote))
        assert (assignment.local.digests, assignment.local.compresses) == (False, True)
        node.restored.log_attempt.assert_called_with(order(task).attempt)
    assert assignment.local.functions == "file"


def test_attempt_that_is_stopped_while_fetching_is_not_submitted(node):
    node.runner.start(started := order(calls=calls("key")))
    node.runner.stop(StopAttempt(started.attempt, 2))
    node.settle()
    assert (node.submitted, node.journals.open_call_results.called) == ([], False)
    node.fetcher.forget.assert_called_once_with(started.attempt)


def test_call_results_are_opened_once_per_stage_and_closed_with_their_job(node):
    first, second, other = opened = Mock(), Mock(), Mock()
    node.journals.open_call_results.side_effect = opened
    for task, (job_id, stage, results) in enumerate(
        [("job", 0, first), ("job", 0, first), ("job", 1, second), ("other", 0, other)]
    ):
        assignment = node.start(order(task, job_id, stage, calls=calls("key")))
        assert assignment.local.has_answers is results.has_any()
        assignment.look_up(b"request")
        node.settle()
        results.look_up.assert_called_with(assignment.calls, b"request")
    node.runner.end_job("job", blocks=True)
    node.settle()
    assert [results.close.call_count for results in opened] == [1, 1, 0]
    node.outputs.delete_job.assert_called_once_with("job", blocks=True)
    for method in (node.pool.stop, node.restored.forget, node.fetcher.forget_job):
        method.assert_called_once_with("job")


def test_quota_and_idle_slots_are_accepted_only_from_current_master(node):
    assignment = node.start(started := order(calls=calls()))
    assignment.calls.update_quota = (quotas := []).append
    update = SetCallQuota(started.attempt, 2, Allowance(1))
    assert isinstance(
        node.runner.update_quota(replace(update, epoch=1, has_idle_slots=True)), Rejected
    )
    assert node.runner.update_quota(update) == Done()
    assert (quotas, assignment.has_idle_slots()) == ([Allowance(1)], False)
    node.runner.update_quota(replace(update, has_idle_slots=True))
    assert assignment.has_idle_slots()
    assignment.gave_back(Rest(1, 2, 0, 0.0, 0.0))
    node.fetcher.share_split.assert_called_once_with(started)


@pytest.mark.parametrize("is_stopped", [False, True])
def test_side_files_are_stored_unless_attempt_was_stopped_and_then_deleted(
    node, tmp_path, is_stopped
):
    cases = [
        (replace(order(0), skipping=Skipping()), BAD_RECORDS_FILE),
        (order(1, split=SourcePart("part", 1, b"")), SPOOL_FILE),
    ]
    for started, name in cases:
        assignment = node.start(started)
        (tmp_path / name).touch()
        assignment.made_entry(name, tmp_path / name)
        if is_stopped:
            node.runner.stop(StopAttempt(started.attempt, 2))
        assignment.ended(OUTPUT, None)
        node.settle()
    assert node.stored == ([] if is_stopped else [tmp_path / name for _, name in cases])
    assert (len(node.reports), [*tmp_path.iterdir()]) == (len(node.stored), [])


def test_outcome_is_reported_after_journals_and_partial_outputs(node, tmp_path):
    assignment, path = node.start(started := order(calls=calls())), tmp_path / "partial"
    path.write_bytes(msgspec.msgpack.encode(OUTPUT))
    with assignment.supervised():
        assignment.made_entry("journal", tmp_path / "journal")
        assignment.made_entry(PARTIAL_OUTPUT_FILE, path)
        assignment.ended(OUTPUT, None)
    assert node.reports == []
    node.settle()
    assert node.reports == [
        PartialOutputsReady(started.attempt, 2, ME, (OUTPUT,)),
        AttemptEnded(started.attempt, 2, ME, OUTPUT, (OUTPUT,)),
    ]
    assert (node.journals.put.call_count, path.exists()) == (1, False)
    assert node.observers.totals.totals().read_bytes == 10
    assert not node.outputs.discard.called


def test_unreadable_partial_output_stops_and_fails_attempt(node, tmp_path):
    node.start(started := order(calls=calls())).made_entry(
        PARTIAL_OUTPUT_FILE, tmp_path / "missing"
    )
    node.settle()
    node.pool.stop.assert_called_once_with(*msgspec.structs.astuple(started.attempt))
    assert [(report.outcome.retry, report.outcome.is_local) for report in node.reports] == [
        (True, True)
    ]


def test_stopping_calls_waits_for_journals_and_spares_other_attempts(node, monkeypatch, caplog):
    monkeypatch.setattr(runner_module, "JOURNALS_WAIT_S", 0)
    plain, calling = node.start(order(0)), node.start(order(1, calls=calls()))
    with calling.supervised():
        node.start(order(2, calls=calls(is_repeat=True)))
        assert "were not stored" not in caplog.text
        node.runner.stop_calls()
    assert "were not stored" in caplog.text
    assert [stop.args[2] for stop in node.pool.stop.call_args_list] == [1, 2]
    for assignment in (plain, calling):
        assignment.ended(OUTPUT, None)
    assert [report.attempt.task for report in node.reports] == [0]


def test_printed_lines_are_kept_and_flagged_unless_attempt_is_probe(node):
    line = WrittenLine("map", 0, 0, 0, 0, 1.0, "text", True)
    for task, skipping in enumerate([SimpleNamespace(probe=True), None]):
        assignment = node.start(replace(order(task), skipping=skipping))
        assignment.wrote([line])
        assignment.ended(OUTPUT, None)
    assert [report.outcome.tally.has_printed for report in node.reports] == [False, True]
    assert node.observers.printed.get_lines(GetOutput("job")).lines == (line,)


def test_stage_data_is_deleted_from_pool_store_and_fetcher(node):
    assert (
        node.runner.delete_stage_data(DeleteStageData("job", shuffles=(1,), outputs=(2,))) == Done()
    )
    for method in (node.pool.forget_outputs, node.outputs.delete):
        method.assert_called_once_with(names.stage_prefixes("job", [1], [2]))
    node.fetcher.forget_stages.assert_called_once_with("job", (1,), (2,))


def test_new_master_receives_restored_work_of_its_stage(node):
    node.restored.describe = lambda job_id, stage: (job_id, stage)
    assert node.runner.adopt(AdoptJob("job", 3, ME.address, b"", b"", (), stage=4)).restored == (
        "job",
        4,
    )


def test_runner_has_jobs_while_it_serves_or_has_restored_any(node):
    assert not node.runner.has_jobs
    node.restored.is_empty = False
    assert node.runner.has_jobs
    node.restored.is_empty = True
    node.start(order())
    assert node.runner.has_jobs
