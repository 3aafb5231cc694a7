"""``await job`` in programs that use asyncio."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from waiting import eventually

from map_reduce import ServerInterface, maps, reducers
from map_reduce.errors import JobCancelledError, JobLostError, UserCodeError

pytestmark = pytest.mark.long

WAIT_S = 90.0


def run(awaitable, timeout_s=WAIT_S):
    return asyncio.run(asyncio.wait_for(awaitable, timeout_s))


def start_blocked(server, gate):
    """Start a job that ends when the file ``gate`` exists."""

    def when_open(number, item):
        eventually(gate.exists)
        return [(item, 1)]

    return server.startup(["a"], when_open, reducers.sum)


def assert_no_thread_waits():
    waiting = [thread for thread in threading.enumerate() if thread.name == "map-reduce-await"]
    for thread in waiting:
        thread.join(WAIT_S)
    assert not any(thread.is_alive() for thread in waiting)


@pytest.fixture
def gate(tmp_path):
    yield tmp_path / "gate"
    (tmp_path / "gate").touch()


def test_await_returns_same_dict_as_result(server):
    job = server.startup(["a b", "b"], maps.words, reducers.sum)
    counts = run(job)
    assert counts == {"a": 1, "b": 2}
    assert run(job) is counts is job.result()


@pytest.mark.slow
def test_many_jobs_are_gathered_while_the_default_executor_is_busy(server):
    jobs = [server.startup([number], maps.lines, reducers.sum) for number in range(40)]

    async def gather():
        loop, done = asyncio.get_running_loop(), threading.Event()
        loop.set_default_executor(ThreadPoolExecutor(1))
        loop.run_in_executor(None, done.wait)
        try:
            return await asyncio.gather(*jobs)
        finally:
            done.set()

    assert run(gather()) == [{number: 1} for number in range(40)]


def test_job_continues_after_await_timeout_and_can_be_awaited_again(server, gate):
    time_out_and_await_again(start_blocked(server, gate), gate)


def test_await_timeout_interrupts_long_poll(local_cluster, gate):
    with ServerInterface(str(local_cluster.nodes[0].address), quiet=True) as remote:
        time_out_and_await_again(start_blocked(remote, gate), gate)


def time_out_and_await_again(job, gate):
    with pytest.raises(asyncio.TimeoutError):
        run(job, 0.1)
    assert_no_thread_waits()
    assert job.state in ("waiting", "map")
    gate.touch()
    assert run(job) == {"a": 1}


def test_cancelling_one_awaiter_does_not_affect_another(server, gate):
    job = start_blocked(server, gate)

    async def wait_twice():
        first = asyncio.ensure_future(job)
        await asyncio.wait([first], timeout=0.05)
        others = set(threading.enumerate())
        second = asyncio.ensure_future(job)
        await asyncio.wait([second], timeout=0.05)
        (thread,) = [t for t in set(threading.enumerate()) - others if t.name == "map-reduce-await"]
        second.cancel()
        await asyncio.to_thread(thread.join, WAIT_S)
        assert not thread.is_alive()
        gate.touch()
        return await first

    assert run(wait_twice()) == {"a": 1}


def test_await_raises_user_function_error(server):
    with pytest.raises(ZeroDivisionError) as raised:
        run(server.startup([0], lambda index, item: [(1 / item, 1)], reducers.sum))
    assert isinstance(raised.value, UserCodeError)


def test_stop_iteration_in_function_becomes_user_code_error(server):
    with pytest.raises(UserCodeError, match="StopIteration"):
        run(server.startup(["a"], maps.lines, lambda key, values: next(iter(()))))


def test_await_raises_when_job_is_cancelled(server, gate):
    job = start_blocked(server, gate)

    async def cancel_soon():
        asyncio.get_running_loop().call_soon(job.cancel)
        await job

    with pytest.raises(JobCancelledError):
        run(cancel_soon())


def test_await_raises_when_server_is_closed(gate):
    async def close_soon(server):
        job = start_blocked(server, gate)
        asyncio.get_running_loop().call_soon(server.close)
        await job

    with ServerInterface("embedded", slots=1, quiet=True) as own, pytest.raises(JobLostError):
        run(close_soon(own))


PROGRAM = """
import sys, threading
from map_reduce import ServerInterface, maps, reducers

server = ServerInterface("embedded", slots=1, quiet=True)
server.startup(["a"], maps.lines, reducers.sum).result()
assert "asyncio" not in sys.modules

import asyncio
job = server.startup(["a"], lambda index, item: threading.Event().wait(), reducers.sum)
try:
    asyncio.run(asyncio.wait_for(job, 0.1))
except asyncio.TimeoutError:
    print("gave up")
"""


def test_program_exits_cleanly_after_await_times_out():
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=True)
    assert done.stdout == "gave up\n"
    assert "Traceback" not in done.stderr
