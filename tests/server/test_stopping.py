"""A node shuts down within its timeout, even if a component hangs."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

WAITS = """
import threading
from map_reduce.server.serve import exit_within
exit_within(0.1)
threading.Event().wait()
"""


def test_node_exits_with_status_zero_after_shutdown_timeout() -> None:
    ended = subprocess.run(
        [sys.executable, "-c", WAITS], capture_output=True, text=True, timeout=60
    )
    assert ended.returncode == 0
    assert "stopping took longer than 0.1 s" in ended.stderr


NODE = (sys.executable, "-m", "map_reduce", "node", "--port", "0")


def test_node_shuts_down_cleanly_on_sighup() -> None:
    # Restore the default handler, in case the tests run under nohup.
    def as_in_a_terminal() -> None:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)

    started = subprocess.Popen(NODE, stdout=subprocess.PIPE, text=True, preexec_fn=as_in_a_terminal)
    with started as node:
        assert node.stdout is not None
        assert "is up" in node.stdout.readline()
        node.send_signal(signal.SIGHUP)
    assert node.returncode == 0


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")
def test_node_started_with_nohup_ignores_sighup() -> None:
    with subprocess.Popen(["nohup", *NODE], stdout=subprocess.PIPE, text=True) as node:
        assert node.stdout is not None
        assert "is up" in node.stdout.readline()
        status = Path(f"/proc/{node.pid}/status").read_text()
        node.send_signal(signal.SIGTERM)
    ignored = int(status.partition("SigIgn:")[2].split()[0], 16)
    assert ignored & 1 << (signal.SIGHUP - 1)


SIGNALS_ITSELF_WHILE_WAITING = """
import signal
import sys
import threading

from map_reduce.cli.entry_point import main

def signal_when_main_loop_waits(frame, event, _):
    # Event.wait holds the event's lock when it calls Condition.wait.
    if event == "call" and frame.f_code is threading.Condition.wait.__code__:
        if frame.f_back.f_back.f_code.co_name in ("serve", "run_in_foreground"):
            sys.setprofile(None)
            signal.raise_signal(signal.SIGTERM)

sys.setprofile(signal_when_main_loop_waits)
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.parametrize("command", [["node"], ["cluster", "--nodes", "1"]], ids=lambda c: c[0])
def test_signal_stops_command_while_main_thread_holds_lock_of_stop_event(command) -> None:
    ended = subprocess.run(
        [sys.executable, "-c", SIGNALS_ITSELF_WHILE_WAITING, *command, "--port", "0"],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert ended.returncode == 0, ended.stderr
    assert "is up" in ended.stdout
