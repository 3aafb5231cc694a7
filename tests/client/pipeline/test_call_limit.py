"""``calls_max`` is an exact limit, and a run that stops early keeps all completed results."""

import signal
import subprocess
import sys
import uuid

import pytest
from waiting import eventually, hang

from map_reduce import Cache, Options, Retry, reducers
from map_reduce.cli import main
from map_reduce.errors import CallLimitError

pytestmark = pytest.mark.long

# The cache ignores the logs that a function names, so the control files have that extension.
SCRIPT = """
import os, signal, sys, threading
from map_reduce import Options, ServerInterface
signal.signal(signal.SIGINT, signal.default_int_handler)
with open("pid.log", "w") as file:
    file.write(f"{os.getpid()} {sys.argv[1]}")
def ask(n):
    with open("asked", "a") as asked:
        asked.write(f"{n} ")
    if n == 5 and os.path.exists("stop.log"):
        os.remove("stop.log")
        os.kill(*map(int, open("pid.log").read().split()))
        threading.Event().wait(60)
    return n
with ServerInterface() as server:
    server.read(range(8), options=Options(cache=True)).map(ask, concurrency=1).collect()
"""


def test_run_stops_at_calls_max_and_next_run_makes_only_remaining_calls(read, calls):
    numbers = read(range(70), options=Options(cache=Cache(values=uuid.uuid4().hex)))
    asked = numbers.map(calls.wrap("ask"), concurrency=4, calls_max=35)
    with pytest.raises(CallLimitError, match=r"test_call_limit.py.*calls_max=35.*in the cache"):
        asked.collect()
    assert calls.count("ask") == 35
    assert asked.collect() == [*range(70)]
    assert calls.count("ask") == 70


@pytest.mark.long
@pytest.mark.workers
def test_cancelled_run_caches_all_completed_calls(read, calls, tmp_path):
    def answer(n):
        if n == 5 and not (tmp_path / "waiting").exists():
            (tmp_path / "waiting").touch()
            hang()
        return n

    numbers = read(range(8), options=Options(cache=True))
    asked = numbers.map(calls.wrap("ask", answer), concurrency=1)
    job = asked.start()
    eventually((tmp_path / "waiting").exists)
    job.cancel()
    assert asked.collect() == [*range(8)]
    assert calls.count("ask") == 9


@pytest.mark.long
def test_calls_max_flag_limits_run_and_error_names_function(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "lines.txt").write_text("a\nb\nc\n")
    (tmp_path / "paid.py").write_text("def ask(number, line): return [(line, 1)]")
    command = ["run", "lines.txt", "--map", "paid.py:ask", "--calls-max", "2", "--cache"]
    assert main(command) == 1
    assert "flat_map(ask) at the command line needs more calls than" in capsys.readouterr().err
    assert main(command) == 0


@pytest.mark.long
def test_retries_count_toward_calls_max(server, calls):
    ask = calls.wrap("ask", lambda n: 1 / 0)
    options = Options(retry=Retry(9, backoff_s=0), calls_max=4)
    with pytest.raises(CallLimitError):
        server.startup([1], lambda _, n: ask(n), reducers.sum, options=options).result()
    assert calls.count("ask") == 4


@pytest.mark.long
def test_calls_max_applies_across_rounds_of_take(read, calls):
    with pytest.raises(CallLimitError, match="calls_max=5"):
        read(range(50)).filter(calls.wrap("ask", lambda n: n > 40), calls_max=5).take(2)
    assert calls.count("ask") == 5


@pytest.mark.long
def test_calls_max_applies_to_loop_over_generator(server, calls):
    first = server._session.cluster.items_per_chunk * 2
    with pytest.raises(CallLimitError):
        list(server.map(calls.wrap("ask"), iter(range(9 * first)), concurrency=50, calls_max=first))
    assert calls.count("ask") == first


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_run_stopped_by_signal_caches_all_completed_calls(tmp_path, monkeypatch, number):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    (tmp_path / "script.py").write_text(SCRIPT)
    (tmp_path / "stop.log").touch()
    command = [sys.executable, "script.py", str(number.value)]
    for status in -number, 0:
        assert subprocess.run(command, cwd=tmp_path, timeout=60, check=False).returncode == status
    assert (tmp_path / "asked").read_text().split() == list("012345567")
