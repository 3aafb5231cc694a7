"""The warning that a restriction on a running job leaves most slots idle."""

import warnings
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from waiting import eventually, take_time

from map_reduce import Job, Options, ServerInterface, reducers
from map_reduce.client.jobs import job_division
from map_reduce.client.pipeline.planning.task_division import STORED_PARTS
from map_reduce.client.reporting import idle_slots
from map_reduce.client.reporting.idle_slots import (
    IdleWatch,
    Reason,
    watch_idle_slots,
)
from map_reduce.messages import CallProgress, PartItems, Progress, StageProgress, TimeLeft

REASON = Reason("of a rule", "Lift it")


def progress_at(time_s, *, tasks=2, per_s=10_000, left_s=10.0, **fields):
    left = left_s and TimeLeft(left_s, left_s, left_s)
    progress = Progress("map", 0, tasks, records=int(per_s * time_s), elapsed_s=time_s, left=left)
    return replace(progress, **fields)


def find_warning_time(progress_at, *, reason=REASON, free_slots=30):
    watch = IdleWatch(32, lambda progress: reason, lambda: free_slots)
    times_s = (step / 2 for step in range(200))
    return next((time_s for time_s in times_s if watch.check(progress_at(time_s))), None)


def test_idle_slots_cause_a_warning_after_five_seconds():
    assert find_warning_time(progress_at) == 5


def test_idle_timer_starts_when_task_count_drops():
    assert find_warning_time(lambda at_s: progress_at(at_s, tasks=32 if at_s < 11 else 2)) == 15


@pytest.mark.parametrize(
    "progress",
    [
        pytest.param(lambda at_s: progress_at(at_s, left_s=1.0), id="nearly finished"),
        pytest.param(lambda at_s: progress_at(at_s, tasks=32 if at_s < 60 else 2), id="short tail"),
        pytest.param(lambda at_s: progress_at(at_s, left_s=None), id="no estimate"),
        pytest.param(lambda at_s: progress_at(at_s, tasks=16), id="half of the slots"),
        pytest.param(lambda at_s: progress_at(at_s, records=20_000), id="one slow record"),
        pytest.param(lambda at_s: progress_at(at_s, per_s=10), id="slow records"),
        pytest.param(lambda at_s: progress_at(at_s, per_s=10**6), id="mostly reading"),
        pytest.param(lambda at_s: progress_at(at_s, calls=CallProgress()), id="call limits"),
        pytest.param(lambda at_s: progress_at(at_s, phase="reduce"), id="reduce phase"),
    ],
)
def test_run_that_would_gain_little_gets_no_warning(progress):
    assert find_warning_time(progress) is None


@pytest.mark.parametrize("cluster", [{"reason": None}, {"free_slots": 16}])
def test_no_idle_warning_if_cause_is_unknown_or_all_slots_are_busy(cluster):
    assert find_warning_time(progress_at, **cluster) is None


@pytest.mark.parametrize(("expands_early", "per_s"), [(True, 0), (True, 10), (False, 0)])
def test_long_record_with_steps_after_flat_map_gets_a_hint(expands_early, per_s):
    watch = IdleWatch(32, lambda progress: None, lambda: 30, lambda progress: expands_early)
    texts = [watch.check(progress_at(time_s, per_s=per_s, left_s=None)) for time_s in (3, 6)]
    assert not texts[0]
    assert ("add rebalance()" in texts[1]) == (expands_early and not per_s)


def expand_group(server, rows):
    def expand(group):
        yield from group[1][:3]

    return server.read(range(rows)).group_by(lambda _: 0).flat_map(expand)


def expand_list(server):
    return server.read([3]).flat_map(range)


UNSHARED = {
    "small group": (lambda server: expand_group(server, 100), lambda items, _: items.collect()),
    "large group": (lambda server: expand_group(server, 60_000), lambda items, _: items.collect()),
    "save": (expand_list, lambda items, folder: items.save(folder / "saved")),
    "count": (expand_list, lambda items, _: items.count()),
    "loop": (expand_list, lambda items, _: [*items]),
    "shuffle": (expand_list, lambda items, _: items.distinct().collect()),
}


@pytest.mark.long
@pytest.mark.parametrize(("read", "act"), UNSHARED.values(), ids=UNSHARED)
def test_items_that_stay_in_their_task_get_a_hint(tmp_path, monkeypatch, caplog, read, act):
    monkeypatch.setattr(idle_slots, "SAMPLE_S", 0.3)
    warned = tmp_path / "warned"

    def wait_for_warning(number):
        eventually(warned.exists)
        return number

    def mark_warned(record):
        warned.touch()
        return True

    caplog.handler.addFilter(mark_warned)
    with ServerInterface("embedded", slots=8, quiet=True) as server:
        act(read(server).map(wait_for_warning), tmp_path)
    caplog.handler.removeFilter(mark_warned)
    assert "add rebalance()" in caplog.messages[0]


def test_idle_warning_is_based_on_current_stage():
    watch = IdleWatch(32, lambda progress: REASON, lambda: 31)
    for time_s in 3, 6:
        running = StageProgress("second", "map", tasks_total=1, records=5000 * time_s)
        stages = StageProgress("first", "done", tasks_total=4), running
        text = watch.check(progress_at(time_s, tasks=5, map_tasks_done=4, per_s=0, stages=stages))
    assert "only 1 of 32 workers" in text
    assert text.endswith("because of a rule. Lift it")


@pytest.mark.parametrize(
    ("options", "inline", "is_watched"),
    [
        (Options(), None, True),
        (Options(divide_by_time=True), None, True),
        (Options(workers_per_node=2), None, False),
        (Options(gpus_per_worker=1), None, False),
        (Options(), object(), False),
    ],
)
def test_idle_warning_is_disabled_if_user_chose_the_limit(options, inline, is_watched):
    session = SimpleNamespace(inline=inline, uses_engine=False, can_pass_options=True)
    assert (watch_idle_slots(session, options, 32, max) is not None) is is_watched


@pytest.mark.parametrize(
    ("function", "combine", "options", "is_shared", "expected"),
    [
        (divmod, None, {}, True, job_division.RESULT_PARTS),
        (divmod, None, {"cache": True}, False, job_division.RESULT_PARTS),
        (divmod, None, {"divide_by_time": True}, False, None),
        (divmod, max, {}, True, job_division.COMBINER),
        (lambda key, value, seen=[]: seen.append(key), None, {}, False, job_division.STATE),
    ],
)
def test_startup_job_reports_why_its_tasks_cannot_be_divided(
    function, combine, options, is_shared, expected
):
    job = Job(function, reducers.sum, combine, options=Options(**options))
    assert job_division.shares_small_shuffle(job, [PartItems(b"", None, 10_000, 0)]) is is_shared
    assert not job_division.shares_small_shuffle(job, [PartItems(b"", None, 10, 0)])
    assert job_division.find_job_reason(job, Progress()) == expected


def test_idle_warning_is_disabled_if_user_cannot_pass_options():
    session = SimpleNamespace(inline=None, uses_engine=False, can_pass_options=False)
    assert watch_idle_slots(session, Options(), 32, max) is None


@pytest.mark.long
def test_idle_warning_is_logged_during_run_even_if_warnings_are_errors(
    tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(idle_slots, "SAMPLE_S", 1.0)
    monkeypatch.setattr(idle_slots, "RECORD_S_MIN", 0.0)
    # Allow for slow records on a busy machine.
    monkeypatch.setattr(idle_slots, "RECORD_S_MAX", 1.0)
    warned, numbers = tmp_path / "warned", tmp_path / "numbers.txt"
    numbers.write_text("1\n" * 200_000)

    def work_until_warned(line):
        if not warned.exists():
            take_time(0.0001)
        return line

    def mark_warned(record):
        warned.touch()
        return True

    caplog.handler.addFilter(mark_warned)
    with warnings.catch_warnings(), ServerInterface("embedded", slots=32, quiet=True) as server:
        warnings.simplefilter("error")
        lines = server.read(numbers).map(work_until_warned).sort()
        assert lines.start().result() == ["1"] * 200_000
    caplog.handler.removeFilter(mark_warned)
    [message] = caplog.messages
    assert STORED_PARTS.remedy in message
