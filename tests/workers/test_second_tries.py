"""When a call whose child process was killed gets a second try."""

import asyncio
import subprocess
from types import SimpleNamespace

import pytest

from map_reduce.execution.diagnostics.error_causes import is_killed_child
from map_reduce.execution.tracking.killed_children import KilledChildren
from map_reduce.messages.work import ChildKilled, SecondTryEnded, SecondTryReply
from map_reduce.system import machine
from map_reduce.workers.pool.memory_pressure import HOLD_S_MIN
from map_reduce.workers.pool.second_tries import Evidence, SecondTries

TIMEOUT_S = 300
KILLED = subprocess.CalledProcessError(-9, "convert")
GUESS = Evidence(is_certain=False, was_large=True, has_large_peers=True)


class Task:
    order = SimpleNamespace(rules=SimpleNamespace(timeout_s=TIMEOUT_S))


def chain(error, cause):
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (KILLED, True),
        (subprocess.CalledProcessError(137, "sh"), True),
        (chain(ValueError("cannot convert"), KILLED), True),
        (subprocess.CalledProcessError(1, "convert"), False),
        (chain(subprocess.CalledProcessError(-9, "a"), subprocess.TimeoutExpired("a", 1)), False),
        (chain(subprocess.CalledProcessError(-9, "a"), asyncio.TimeoutError()), False),
        (RuntimeError("exit status 137"), False),
        (None, False),
    ],
)
def test_only_unexplained_sigkill_is_killed_child(error, expected):
    assert is_killed_child(error) is expected


@pytest.mark.parametrize(("text", "count"), [("a 1\noom_kill 7\nb 2\n", 7), ("a 1\n", 0)])
def test_oom_kills_are_read_from_vmstat(tmp_path, monkeypatch, text, count):
    (tmp_path / "vmstat").write_bytes(text.encode())
    monkeypatch.setattr(machine, "PROC", str(tmp_path))
    assert machine.count_oom_kills() == count


@pytest.mark.parametrize(
    ("evidence", "expected"),
    [
        (Evidence(is_certain=True, was_large=False, has_large_peers=False), True),
        (GUESS, True),
        (GUESS._replace(was_large=False), False),
        (GUESS._replace(has_large_peers=False), False),
    ],
)
def test_second_try_needs_kernel_count_or_large_children(evidence, expected):
    assert SecondTries().is_convincing(evidence) is expected


def test_second_tries_run_one_at_a_time_after_other_tasks():
    tries = SecondTries()
    first, second, survivor = running = [Task(), Task(), Task()]
    tries.add(first, 1, len(running), 0.0, is_certain=True)
    tries.add(second, 2, len(running), 0.0, is_certain=True)
    assert not any(tries.grant(task, running, 0.0) for task in (second, first))
    running.remove(survivor)
    assert [tries.grant(task, running, 0.0) for task in (second, first, second)] == [0, 1, 0]
    assert tries.end(first, 0.0, was_killed=False)
    assert tries.tasks_that_fit == 1
    assert tries.grant(second, [second], 0.0) == 2
    tries.forget(second)
    assert not tries.is_busy


@pytest.mark.parametrize(("is_certain", "wait_s"), [(False, HOLD_S_MIN), (True, TIMEOUT_S)])
def test_second_try_stops_waiting_for_endless_task(is_certain, wait_s):
    tries = SecondTries()
    task, _ = running = [Task(), Task()]
    tries.add(task, 1, len(running), 0.0, is_certain=is_certain)
    assert not tries.grant(task, running, wait_s - 1)
    assert tries.grant(task, running, wait_s) == 1


def test_wrong_guess_lowers_no_limit_and_is_not_repeated():
    tries = SecondTries()
    task = Task()
    tries.add(task, 1, 1, 0.0, is_certain=False)
    tries.grant(task, [task], 0.0)
    assert not tries.end(task, 0.0, was_killed=True)
    assert not tries.is_convincing(GUESS)
    assert tries.is_convincing(GUESS._replace(is_certain=True))


@pytest.mark.parametrize("is_granted", [False, True])
def test_worker_reports_end_only_of_granted_try(is_granted):
    children = KilledChildren()
    sent = []

    def reply(message):
        sent.append(type(message))
        if isinstance(message, ChildKilled):
            children.receive(SecondTryReply(message.request, is_granted))

    assert not children.wait_for_second_try(KILLED), "there is no node"
    children.send = reply
    assert children.wait_for_second_try(KILLED) is is_granted
    assert children.is_busy is is_granted
    children.end_second_try(KILLED)
    assert sent == [ChildKilled, SecondTryEnded][: 1 + is_granted]
    assert not children.is_busy
