"""A repeatedly killed cached run repeats only the calls that docs/reference/calls.md allows."""

import os
import random
import signal
import subprocess
import sys
import time
from contextlib import suppress
from typing import NamedTuple

import psutil
import pytest
import random_results
from random_results import CONCURRENCY, ITEMS, Call, count_calls, list_calls
from waiting import WAIT_S, eventually

pytestmark = [pytest.mark.long, pytest.mark.posix]

# Results are stored every two seconds. The rest is a margin for a busy machine.
LAST_SECONDS = 5
CALLS_BEFORE_KILL = range(4 * CONCURRENCY, 60)
CALLS_DURING_KILL_MAX = 30
# These calls take longer than LAST_SECONDS in total, so the earliest results must survive SIGKILL.
SLOW_CALLS_BEFORE_KILL = range(50, 60)


class Run(NamedTuple):
    calls: list[Call]
    printed: list[tuple[int, str]]
    killed_s: float


@pytest.fixture(autouse=True)
def _own_folders(tmp_path, monkeypatch):
    """Redirect temporary files and the cache, because a killed program cannot clean up."""
    (tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))


def is_alive(process):
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def kill(program, how):
    """Send a signal as a terminal, a scheduler or a host failure would, and wait for the exit."""
    script = psutil.Process(program.pid)
    family = [script, *script.children(recursive=True)]
    if how == signal.SIGINT:
        os.killpg(program.pid, how)
    else:
        for process in family if how == signal.SIGKILL else [script]:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(how)
    eventually(lambda: not any(map(is_alive, family)), what=f"the end after {how.name}")


def run_program(kind, folder, how=None, after_calls=ITEMS, is_slow=False):
    """Run the program to completion, or send it the signal ``how`` after ``after_calls`` calls."""
    (folder / "calls").touch()
    before, killed_s = count_calls(folder), 0.0
    random_results.prepare(folder, before + after_calls + CALLS_DURING_KILL_MAX, is_slow)
    with open(folder / "printed", "w") as printed:
        program = subprocess.Popen(
            [sys.executable, random_results.__file__, kind, folder],
            stdout=printed,
            start_new_session=True,
        )
    try:
        if how:
            eventually(
                lambda: count_calls(folder) >= before + after_calls or program.poll() is not None
            )
            assert program.poll() is None, "the program has ended before its kill"
            killed_s = time.time()
            kill(program, how)
        assert (program.wait(WAIT_S) != 0) == bool(how)
    finally:
        if program.poll() is None:
            kill(program, signal.SIGKILL)
            program.wait()
    rows = map(str.split, (folder / "printed").read_text().splitlines())
    return Run(list_calls(folder)[before:], [(int(item), text) for item, text in rows], killed_s)


@pytest.mark.timeout(600)
@pytest.mark.real_time("a pause of the machine delays the storing of answers before a SIGKILL")
@pytest.mark.parametrize("kills", [3, pytest.param(10, marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", ["map", "pipeline"])
def test_repeatedly_killed_run_resumes_with_consistent_results(kind, kills, tmp_path):
    rng = random.Random(f"{kind} {kills}")
    signals = ([signal.SIGKILL, signal.SIGINT, signal.SIGTERM] * kills)[:kills]
    rng.shuffle(signals)
    # Use slow calls from the third SIGKILL on. All other runs write to the cache at full speed.
    slow = [n for n, how in enumerate(signals) if how == signal.SIGKILL][2:]
    killed = []
    for number, how in enumerate(signals):
        after_calls = rng.choice(SLOW_CALLS_BEFORE_KILL if number in slow else CALLS_BEFORE_KILL)
        killed.append(run_program(kind, tmp_path, how, after_calls, number in slow))
    last = run_program(kind, tmp_path)

    latest = {call.item: call.answer for call in list_calls(tmp_path)}
    assert last.printed == [(item, latest[item]) for item in range(ITEMS)]
    for number, (how, run) in enumerate(zip(signals, killed, strict=True)):
        repeated = [call for call in run.calls if call.answer != latest[call.item]]
        if how == signal.SIGKILL:
            repeated = [call for call in repeated if call.ended_s < run.killed_s - LAST_SECONDS]
            assert not repeated, f"run {number} has lost old answers at SIGKILL"
        else:
            # A call that is logged but has not returned is still in flight.
            assert len(repeated) <= CONCURRENCY, f"run {number} has lost answers at {how.name}"
        assert run.printed == last.printed[: len(run.printed)]
    for run in (*killed, last):
        assert len({call.item for call in run.calls}) == len(run.calls)

    again = run_program(kind, tmp_path)
    assert (again.calls, again.printed) == ([], last.printed)
