"""How a loop is divided into windows, each of which runs as a job."""

from types import SimpleNamespace
from unittest.mock import ANY, Mock

import pytest
from loop_fakes import Clock, fail_after

from map_reduce import Options
from map_reduce.calls import CallPolicy
from map_reduce.client.loops import windows
from map_reduce.client.loops.windows import MapStep, WindowBar, WindowLoop
from map_reduce.client.reporting.progress_bar import ProgressBar
from map_reduce.errors import BadRecordsError, ConfigError, MapReduceWarning
from map_reduce.job import Skip
from map_reduce.messages.jobs import Figures, ItemProgress, Progress
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.stages import StageProgress
from map_reduce.messages.tally import Failures, Tally
from map_reduce.util.user_warnings import warn


class Handle:
    """A window's job, which yields the numbers of its items and reports one skipped item."""

    skipped_total = 1
    is_released = False
    _suggests_per_item = False

    def __init__(self, data, options, had_gpus):
        self.data = data
        self.skip = options.skip
        self.had_gpus = had_gpus
        self.started_s = windows.time.monotonic()
        # The first window runs no task, as if it were cached.
        status = SimpleNamespace(progress=Progress(map_tasks_done=data.chunks[0].first_index))
        self._monitor = SimpleNamespace(status=lambda: status)

    def _share_warnings(self, warned):
        warned.add("subject")

    def _stream_parts(self, timeout_s, ordered, bar):
        self.ordered = ordered
        return bar.window

    def _stream(self, parts):
        yield from parts
        self._summarize(make_status(len(parts)), 0)

    def release(self):
        self.is_released = True


def make_status(records, failure=None):
    return SimpleNamespace(
        job_id="job",
        progress=Progress(records=records),
        figures=Figures(calls_started=2),
        tally=Tally(records_skipped=1),
        failure=failure,
    )


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    def split_singly(data, items_per_chunk):
        assert data.is_stable
        return (InlineItems(b"12345", 1, at, False) for at, _ in enumerate(data.records))

    monkeypatch.setattr(windows, "stable_chunks", split_singly)
    monkeypatch.setattr(windows, "FIRST_ITEMS", 4)
    monkeypatch.setattr(windows, "ITEMS_MAX", 20)
    monkeypatch.setattr(windows, "WHOLE_ITEMS_MAX", 30)
    return Clock(monkeypatch, windows)


def start_loop(items, length=None, rate_per_s=0, is_one_job=False, kind=Handle, **options):
    jobs = []

    def start(*arguments):
        assert all(job.is_released for job in jobs)
        jobs.append(kind(*arguments))
        return jobs[-1]

    loop = WindowLoop(start, Options(**options), length, rate_per_s, is_one_job=is_one_job)
    return loop.results([items], 1, lambda: WindowBar("map", True, length), False), jobs


def run_loop(*arguments, **options):
    results, jobs = start_loop(*arguments, **options)
    assert [*results] == [chunk.first_index for job in jobs for chunk in job.data.chunks]
    assert not any(job.ordered for job in jobs)
    return jobs


def list_sizes(*arguments, **options):
    return [job.data.length for job in run_loop(*arguments, **options)]


def test_windows_grow_unless_the_input_is_known_to_be_short(monkeypatch):
    assert list_sizes([]) == []
    assert list_sizes(range(60)) == [4, 12, 20, 20, 4]
    assert list_sizes(range(30), 30) == [30]
    assert list_sizes(range(31), 31) == [4, 12, 15]
    monkeypatch.setattr(windows, "BYTES_MAX", 15)
    assert list_sizes(range(7), 7) == [3, 3, 1]
    assert list_sizes(range(60), is_one_job=True) == [60]


def test_time_limit_for_reading_a_window_grows_with_the_elapsed_time(clock):
    for arguments, expected in [
        ({}, [1, 2, 4, 8, 11, 4]),
        ({"on_bad_record": "skip"}, [1, 2, 4, 8, 11, 4]),
        ({"on_bad_record": "skip:9"}, [1, 2, 4, 8, 11, 4]),
        ({"on_bad_record": "skip:50%"}, [4, 12, 14]),
        ({"length": 30}, [30]),
    ]:
        assert list_sizes(clock.delay_each(range(30), 1), **arguments) == expected
    assert list_sizes(clock.delay_each(range(4), 0.25)) == [3, 1]


def test_rate_limit_separates_jobs_and_one_summary_covers_them_all(capsys):
    assert [job.started_s for job in run_loop(range(20), rate_per_s=0.25)] == [100, 104, 108]
    [summary] = capsys.readouterr().err.splitlines()
    assert summary.startswith("20 items in 8")
    assert summary.endswith("6 calls, 3 failed")
    run_loop(range(20))
    assert capsys.readouterr().err == ""


def test_each_window_gets_the_remaining_skip_allowance():
    for skip, length, expected in [
        ("skip:2", None, [2, 1, 0, 0]),
        ("skip:25%", 40, [10, 9, 8, 7]),
        ("skip:25%", None, [1, 3, 7, 7]),
    ]:
        assert [
            job.skip.up_to for job in run_loop(range(40), length, on_bad_record=skip)
        ] == expected
    assert {job.skip for job in run_loop(range(40), on_bad_record="skip")} == {Skip(share=1)}
    assert run_loop(range(30), 30, on_bad_record="skip:25%")[0].skip == Skip(share=0.25)


def test_skip_error_mentions_earlier_windows():
    class Failing(Handle):
        def _stream(self, parts):
            if 9 in parts:
                raise BadRecordsError("too many")
            return parts

    earlier = (
        "on_bad_record is 'skip:2', and the loop skipped 1 item before item 4. In the next 12: "
    )
    for length, prefix in [(None, earlier), (20, "")]:
        results, jobs = start_loop(range(20), length, kind=Failing, on_bad_record="skip:2")
        with pytest.raises(BadRecordsError) as caught:
            list(results)
        assert str(caught.value) == prefix + "too many"
        assert jobs[-1].is_released


def test_later_windows_know_that_a_task_ran_on_a_gpu():
    assert [job.had_gpus for job in run_loop(range(20), gpus_per_worker=1)] == [False, False, True]
    assert not any(job.had_gpus for job in run_loop(range(20)))


def test_later_windows_do_not_repeat_warnings():
    def start(*arguments):
        warn("problem", subject="subject")
        return Handle(*arguments)

    with pytest.warns(MapReduceWarning, match="problem") as caught:
        run_loop(range(20), kind=start)
    assert [one.category for one in caught].count(MapReduceWarning) == 1


def test_first_input_error_is_raised_after_the_results_of_a_partial_chunk(monkeypatch):
    def split(data, items_per_chunk):
        yield InlineItems(b"", len([*data.records]), 0, False)
        raise ValueError("later error")

    monkeypatch.setattr(windows, "stable_chunks", split)
    results, _ = start_loop(fail_after(range(3), KeyError("input")))
    assert [next(results) for _ in range(3)] == [0, 1, 2]
    with pytest.raises(KeyError, match="input"):
        next(results)


def test_closed_loop_releases_its_job_and_leaves_the_input_open():
    source = (number for number in range(99))
    results, jobs = start_loop(source)
    next(results)
    results.close()
    assert jobs[0].is_released
    assert next(source) == 4


def test_bar_adds_the_current_job_to_the_earlier_windows(clock, monkeypatch, capsys):
    monkeypatch.setattr(ProgressBar, "show", show := Mock())
    bar = WindowBar("map", True, 100)
    bar.add_job(make_status(10), 1)
    bar.window = range(10, 40)
    clock.advance(20)
    left = SimpleNamespace(likely_s=5)
    stages = (StageProgress("read", records=30), StageProgress("map", records=10))
    for progress, done, failed, left_s in [
        (Progress(records=10, items=ItemProgress(failures=Failures(2))), 20, 3, 80),
        (Progress(records=30, stages=stages, left=left), 20, 1, 20),
        (Progress(records=99, left=left), 40, 1, 30),
    ]:
        bar.show(progress)
        [shown] = show.call_args.args
        assert shown.items == ItemProgress(done, 100, Failures(failed))
        assert (shown.elapsed_s, shown.left.likely_s) == (20, left_s)
    bar.add_job(make_status(10, "failure"), 1)
    assert capsys.readouterr().err.endswith("and at least 4 calls\n")


def test_policy_determines_rate_chunk_size_and_number_of_jobs(monkeypatch):
    monkeypatch.setattr(windows, "pipeline", pipeline := Mock())
    monkeypatch.setattr(windows, "WindowLoop", loop := Mock())
    mapper = pipeline.read.return_value.map
    mapper.return_value._step = StageProgress("any struct with a name")
    runner = Mock()
    runner.session.cluster.items_per_chunk = 64
    inputs = [iter("abc"), [1, 2, 3]]
    for policy, rate, is_one_job, chunk_items in [
        (None, 0, False, 1),
        (CallPolicy(rate_per_s=2), 2, False, 64),
        (CallPolicy(dedupe=True), 0, True, 64),
    ]:
        step = MapStep("name", abs, {"retry": 1}, policy, lambda: None)
        windows.map_in_windows(runner, step, inputs, 3, "options", False)
        mapper.assert_called_with(abs, retry=1)
        loop.assert_called_with(ANY, "options", 3, rate, is_one_job=is_one_job)
        loop.return_value.results.assert_called_with(inputs, chunk_items, ANY, False, ANY)
    handle = loop.call_args.args[0]("data", "own options", True)
    pipeline.read.assert_called_with(runner, "data", "own options")
    pipeline.Pipeline.assert_called_with(runner, StageProgress("name"), "own options")
    pipeline.Pipeline()._start_iteration_run.assert_called_once_with("name", had_gpus=True)
    assert handle._monitor.idle_watch is None
    with pytest.raises(ConfigError, match="needs all items at once"):
        windows.map_in_windows(runner, step, inputs[:1], None, "options", False)
