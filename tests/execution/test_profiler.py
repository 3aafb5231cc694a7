"""The profiler recognises the frames of user code, and adds up their time."""

import codecs
import sys
from types import SimpleNamespace

import pytest

from map_reduce.execution.calls import reorder_buffer
from map_reduce.execution.map import mapper
from map_reduce.execution.outputs import file_writers
from map_reduce.execution.profiler import (
    Activity,
    TimeSampler,
    find_activity,
    running_user_frames,
)
from map_reduce.execution.shuffle import partitions

OURS = mapper.__file__
READY_MADE = OURS.replace("execution/map/mapper.py", "reducers.py")
READER = OURS.replace("execution/map/mapper.py", "readers/csv/rows.py")
HELPER = OURS.replace("execution/map/mapper.py", "pickling/pickler.py")
AWAITING_CALLS = reorder_buffer.__file__
LIBRARY = codecs.__file__
INSTALLED = LIBRARY.replace("codecs.py", "site-packages/tool.py")
USERS = "/home/me/job.py"


def frame(*files):
    """Build a fake stack from file names, outermost first, and return its innermost frame."""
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
def test_user_frames_are_recognised_in_worker_stack(files, expected):
    assert bool(running_user_frames(frame(*files))) is expected


def test_key_hash_counts_as_user_code_only_when_called_by_library():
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
        ([OURS, file_writers.__file__, OURS], Activity.WRITING),
        ([OURS, AWAITING_CALLS, LIBRARY], Activity.USER_CODE),
        ([OURS, USERS, HELPER], Activity.USER_CODE),
        ([INSTALLED, LIBRARY], Activity.USER_CODE),
    ],
)
def test_activity_is_derived_from_stack_frames(files, expected):
    assert find_activity(files[::-1]) is expected


def test_each_sample_is_charged_the_time_since_previous_sample():
    watch = TimeSampler()
    watch.sample(frame(OURS, USERS), 9.0)
    watch.start(10.0)
    watch.sample(frame(OURS, USERS), 10.5)
    watch.sample(frame(OURS), 13.5)
    watch.sample(frame(OURS, READER), 15.5)
    watch.end()
    watch.sample(frame(OURS), 20.0)
    assert [*watch.seconds.values()] == [2.0, 0.5, 3.0, 0.0]
