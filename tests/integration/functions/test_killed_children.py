"""Calls fail because their child processes are killed. The kernel is imitated."""

import itertools
import subprocess
from collections import Counter
from functools import partial

import pytest

from map_reduce import Options, ServerInterface
from map_reduce.errors import MapError
from map_reduce.workers.pool import handle

pytestmark = [pytest.mark.long, pytest.mark.posix]

ITEMS = range(6)
VICTIM = 3
SKIP = Options(on_bad_record="skip:1")


def count_calls(log):
    return Counter(map(int, log.read_text().split()))


def convert(log, kills, number):
    with log.open("a") as file:
        file.write(f"{number}\n")
    if number == VICTIM and count_calls(log)[number] <= kills:
        raise RuntimeError("cannot convert") from subprocess.CalledProcessError(-9, "convert")
    return number


def reduce_keys(server, function):
    job = server.startup(ITEMS, lambda _, n: [(n, 1)], lambda key, _: function(key), options=SKIP)
    return job.result().values()


RUNS = {
    "loop": lambda server, function: server.map(function, ITEMS, options=SKIP),
    "stream": lambda server, function: server.map(function, ITEMS, concurrency=3, options=SKIP),
    "pipeline": lambda server, function: server.read(ITEMS, options=SKIP).map(function).collect(),
    "calls": lambda server, function: (
        server.read(ITEMS, options=SKIP).map(function, concurrency=3).collect()
    ),
    "reduce": reduce_keys,
}


@pytest.fixture
def server():
    with ServerInterface("embedded", slots=2, quiet=True) as server:
        yield server


@pytest.mark.parametrize("run", RUNS.values(), ids=RUNS)
def test_call_is_repeated_once_after_oom_kill(server, tmp_path, monkeypatch, run):
    monkeypatch.setattr(handle, "count_oom_kills", itertools.count().__next__)
    log = tmp_path / "calls"
    with pytest.warns(UserWarning, match="workers_per_node"):
        assert sorted(run(server, partial(convert, log, 1))) == [*ITEMS]
    assert count_calls(log)[VICTIM] == 2


@pytest.mark.filterwarnings("ignore:.*skipped")
@pytest.mark.parametrize(("step", "calls"), [(0, 1), (1, 2)], ids=["no OOM kill", "OOM kill"])
def test_record_that_is_always_killed_is_skipped(server, tmp_path, monkeypatch, step, calls):
    monkeypatch.setattr(handle, "count_oom_kills", itertools.count(0, step).__next__)
    log = tmp_path / "calls"
    assert VICTIM not in [*RUNS["loop"](server, partial(convert, log, 99))]
    assert count_calls(log) == {**dict.fromkeys(ITEMS, 1), VICTIM: calls}


def test_run_without_skipping_fails_with_error_of_function(server, tmp_path, monkeypatch):
    monkeypatch.setattr(handle, "count_oom_kills", itertools.count().__next__)
    with pytest.raises(MapError, match="cannot convert"):
        list(server.map(partial(convert, tmp_path / "calls", 99), ITEMS))
