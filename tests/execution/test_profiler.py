"""The profiler recognises the frames of user code, and adds up their time."""

import codecs
import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import pytest

from map_reduce.execution.calls import reorder_buffer
from map_reduce.execution.map import mapper
from map_reduce.execution.profiler import (
    Activity,
    SignalTimer,
    TimeSampler,
    find_activity,
    running_user_frames,
)
from map_reduce.execution.shuffle import partitions
from map_reduce.util.native import compiled

OURS = mapper.__file__
READY_MADE = OURS.replace("execution/map/mapper.py", "reducers.py")
READER = OURS.replace("execution/map/mapper.py", "readers/csv/rows.py")
HELPER = OURS.replace("execution/map/mapper.py", "pickling/pickler.py")
AWAITING_CALLS = reorder_buffer.__file__
LIBRARY = codecs.__file__
INSTALLED = LIBRARY.replace("codecs.py", "site-packages/tool.py")
USERS = "/home/me/job.py"


def frame(*files):
    """The innermost of frames of functions in these files, the outermost first."""
    made = None
    for file in files:
        made = SimpleNamespace(f_code=SimpleNamespace(co_filename=file), f_back=made)
    return made


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ([OURS], False),
        ([OURS, USERS], True),
        ([OURS, "<stdin>"], True),
        ([OURS, USERS, USERS, LIBRARY], True),
        ([OURS, LIBRARY], False),
        ([OURS, "<frozen codecs>"], False),
        ([OURS, INSTALLED], True),
        ([OURS, INSTALLED, LIBRARY], True),
        ([OURS, READY_MADE], True),
        ([OURS, USERS, OURS], False),
        ([USERS], False),
        ([], False),
    ],
)
def test_user_frames_are_those_that_the_worker_calls(files, expected):
    assert bool(running_user_frames(frame(*files))) is expected


def test_real_frames():
    seen = []

    class Key:
        def __hash__(self):
            seen.append(bool(running_user_frames(sys._getframe())))
            return 1

    groups = {Key(): []}
    assert not any(seen), "there is no machinery under this"
    seen.clear()
    list(partitions.encode_groups(groups, 1, plain=True))
    assert seen
    assert all(seen)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ([OURS, READER], Activity.READING),
        ([OURS, READER, INSTALLED, LIBRARY], Activity.READING),
        ([OURS, HELPER], Activity.GROUPING),
        ([OURS, LIBRARY], Activity.GROUPING),
        ([OURS, AWAITING_CALLS, LIBRARY], Activity.USER_CODE),
        ([OURS, USERS, HELPER], Activity.USER_CODE),
        ([INSTALLED, LIBRARY], Activity.USER_CODE),
    ],
)
def test_the_activity_follows_from_the_frames(files, expected):
    assert find_activity(files[::-1]) is expected


def test_without_a_timer_each_sample_counts_the_time_since_the_last():
    watch = TimeSampler()
    watch.sample(frame(OURS, USERS), 9.0)
    watch.begin(10.0)
    watch.sample(frame(OURS, USERS), 10.5)
    watch.sample(frame(OURS), 13.5)
    watch.sample(frame(OURS, READER), 15.5)
    assert [*watch.seconds.values()] == [2.0, 0.5, 3.0]


def test_with_a_timer_the_watcher_counts_only_waiting():
    samples = [[(Activity.GROUPING, 9.0)], [(Activity.READING, 0.25)], []]
    busy_s = [5.0, 5.25, 5.25, 5.25]
    timer = SimpleNamespace(
        is_running=lambda: True,
        take_samples=lambda: samples.pop(0),
        read_busy_s=lambda **_: busy_s.pop(0),
    )
    watch = TimeSampler(timer)
    watch.begin(10.0)
    watch.sample(frame(OURS, USERS), 11.0)
    assert [*watch.seconds.values()] == [0.25, 0.75, 0.0]
    watch.end(11.5)
    assert [*watch.seconds.values()] == [0.25, 1.25, 0.0], "it went on waiting there"


SAMPLED_SCRIPT = """
import time
from map_reduce.execution.profiler import Activity, TimeSampler, as_reading, start_timer

watch = TimeSampler(start_timer())
watch.begin(0.0)
compiled_work = map(sum, [range(100_000)] * 1_000_000)
for items in (as_reading(compiled_work), compiled_work):
    end_s = time.thread_time() + 0.2
    while time.thread_time() < end_s:
        next(items)
watch.end(1.0)
print(watch.seconds[Activity.READING], watch.seconds[Activity.USER_CODE])
"""


@pytest.mark.skipif(compiled is None or sys.platform != "linux", reason="there is no timer")
def test_the_timer_sees_into_compiled_code():
    output = subprocess.check_output([sys.executable, "-c", SAMPLED_SCRIPT], text=True)
    assert [*map(float, output.split())] == pytest.approx([0.2, 0.2], abs=0.08)


HANDLER_SCRIPT = """
import signal, sys, time
from map_reduce.execution.profiler import TimeSampler, start_timer

timer, received = start_timer(), []
watch = TimeSampler(timer)
watch.begin(0.0)
for number in (signal.SIGUSR1, signal.SIGURG):
    print(timer.is_running())
    signal.signal(number, lambda number, _: received.append(number))
end_s = time.thread_time() + 0.05
while time.thread_time() < end_s:
    pass
signal.raise_signal(signal.SIGURG)
watch.sample(sys._getframe(), 2.0)
print(received == [signal.SIGURG], sum(watch.seconds.values()))
"""


@pytest.mark.skipif(compiled is None or sys.platform != "linux", reason="there is no timer")
def test_a_handler_of_user_code_gets_no_signal_of_the_timer_and_all_time_still_counts():
    output = subprocess.check_output([sys.executable, "-c", HANDLER_SCRIPT], text=True)
    assert output.split() == ["True", "True", "True", "2.0"]


@pytest.mark.skipif(sys.platform != "linux", reason="there is no timer")
def test_the_timer_does_not_call_an_open_that_user_code_has_replaced():
    with mock.patch("builtins.open", mock.mock_open(read_data="text")) as replaced:
        assert SignalTimer().read_busy_s() > 0
    replaced.assert_not_called()
