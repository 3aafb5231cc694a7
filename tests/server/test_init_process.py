"""A node that starts as PID 1 in a container forks, so that the parent can reap orphans."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

# The program simulates PID 1 by becoming a subreaper, which adopts orphaned descendants.
PROGRAM = """
import ctypes, os, signal, sys, time
from map_reduce.cli.init_process import fork_if_init_process as let_node_be_second

os.getpid = lambda: 1
assert ctypes.CDLL(None).prctl(36, 1, 0, 0, 0) == 0
let_node_be_second()
first = os.getppid()
for _ in range(3):  # each leaves an orphan, which ends at once
    child = os.fork()
    if not child:
        if os.fork():
            os._exit(0)
        os._exit(0)
    assert os.waitpid(child, 0) == (child, 0)
until_s = time.monotonic() + 30
while True:
    with open(f"/proc/{first}/task/{first}/children") as file:
        if file.read().split() == [str(os.readlink("/proc/self"))]:
            break
    assert time.monotonic() < until_s, "orphans stay"
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # pause() could begin after the signal
print("reaped", flush=True)
signal.sigwait([signal.SIGTERM])
sys.exit(7)
"""


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="containers are Linux's")
@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 7), (signal.SIGUSR1, 138)])
def test_init_process_reaps_orphans_forwards_signals_and_returns_node_status(
    number: signal.Signals, status: int
) -> None:
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE) as first:
        assert first.stdout is not None
        assert first.stdout.readline() == b"reaped\n"
        first.send_signal(number)
        assert first.wait(30) == status
