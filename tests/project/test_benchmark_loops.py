"""Checks the results and tables of the ``speed/loops`` benchmark on tiny inputs."""

import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from lib.relay import HOST, running_relay

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
@pytest.mark.parametrize(
    "flags",
    [
        pytest.param("--loops files uneven --contenders server.map fork-tuned", id="some"),
        pytest.param("--contenders server.map spawn-tuned", id="loops", marks=pytest.mark.slow),
        pytest.param("--loops shared", id="contenders", marks=pytest.mark.slow),
    ],
)
def test_all_contenders_give_same_results(flags):
    if "files" not in flags:
        pytest.importorskip("pandas")
    program = sys.executable, ROOT / "benchmarks/run.py", "speed/loops"
    done = subprocess.run(
        [*program, "--scale=0.005", "--rounds=1", *flags.split()], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1].startswith("geometric mean")


@pytest.mark.slow
def test_both_pools_give_same_results():
    program = sys.executable, ROOT / "benchmarks/run.py", "speed/pool"
    done = subprocess.run(
        [*program, "--scale=0.005", "--parts", "tiny", "repeated"], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1].startswith("repeated")


def test_relay_adds_latency_to_connect_and_to_both_directions():
    with socket.create_server((HOST, 0)) as server:
        port = server.getsockname()[1]
        with running_relay([port], round_trip_s=0.05) as relay:
            start_s = time.monotonic()
            with socket.create_connection((HOST, relay.ports[port])) as client:
                client.sendall(b"?")
                with server.accept()[0] as accepted:
                    assert accepted.recv(1) == b"?"
                    accepted.sendall(b"!")
                assert (client.recv(1), client.recv(1)) == (b"!", b"")
            assert time.monotonic() - start_s >= 0.1
    assert relay.sent_bytes == 1
