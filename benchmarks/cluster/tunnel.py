"""Measure jobs through the ssh tunnel, beside the same jobs with open ports.

    sudo python benchmarks/run.py cluster/tunnel [--megabytes 200] [--rounds 3]

``map-reduce up`` makes two clusters on the same three hosts, with a worker on each host. The laptop
reaches one of them directly. While it uses the other, a firewall lets it reach only port 22 of a
jump host, so ssh encrypts everything twice more. The input is a file of text on the laptop, which
the hosts do not see. The links have no limit and no delay, and all homes are in memory.

The time is that of the whole script, with the login. Everything exists only in namespaces of this
program. It needs root, OpenSSH's server and iproute2.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from lib import make_text, measure, words
from lib.namespaces import Host, run_tool
from lib.ssh_hosts import JUMP_HOST, SSH_CONFIG, User, firewall, machines
from map_reduce import Files, ServerInterface

NODES = ("a", "b", "c")
PORTS = {"direct": 9000, "tunnel": 9100}

APART = ("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc")
FIRST_PROCESS = 'mount -t tmpfs -o mode=755 run /run && "$@"; exit'
"""The shell stays, to collect the processes that have ended."""


def count_words(server: ServerInterface, path: str) -> None:
    job = server.startup(Files(path), words.map, words.reduce, combine=words.reduce)
    measure.report(job.result())


def search(server: ServerInterface, path: str) -> None:
    """Almost all the work is to send the input."""
    measure.report({"lines": server.read(Files(path)).filter(lambda line: "ssh" in line).count()})


def rewrite(server: ServerInterface, path: str) -> None:
    """As many bytes come back as were sent."""
    with tempfile.TemporaryDirectory() as folder:
        lines = server.read(Files(path)).map(lambda line: line.upper().replace("\r", " "))
        parts = lines.save(f"{folder}/upper.txt")
        measure.report_digest(lambda: digest_files(parts))


def digest_files(paths: list[Path]) -> str:
    digest = hashlib.sha256()
    for path in paths:
        digest.update(path.read_bytes())
        path.unlink()
    return digest.hexdigest()[:16]


JOBS: dict[str, Callable[[ServerInterface, str], None]] = {
    job.__name__: job for job in (count_words, search, rewrite)
}


def count_bytes(host: Host) -> int:
    """Return the bytes that a host has sent and received."""
    (link,) = json.loads(run_tool("ip", "-n", host.name, "-s", "-j", "link", "show", "uplink"))
    return sum(link["stats64"][direction]["bytes"] for direction in ("rx", "tx"))


def compare(folder: Path, megabytes: float, rounds: int) -> dict[str, measure.Timings]:
    """Return the timings by job and way."""
    text = folder / "text.txt"
    make_text.write(text, int(megabytes * 1e6))
    make_text.end_cleanly(text)
    with machines([JUMP_HOST, *NODES], dict.fromkeys(NODES, JUMP_HOST)) as (laptop, hosts):
        for host in hosts.values():
            host.boot()

        @contextlib.contextmanager
        def network_of(way: str, _: object = None) -> Iterator[None]:
            before, started_s = count_bytes(laptop), time.monotonic()
            with firewall(hosts, laptop.address) if way == "tunnel" else contextlib.nullcontext():
                yield
            megabytes = (count_bytes(laptop) - before) / 1e6
            took_s = time.monotonic() - started_s
            print(f"    {took_s:.1f} s, {megabytes:.0f} MB on the laptop's link", file=sys.stderr)

        for way, port in PORTS.items():
            (folder / way).mkdir()
            flags = [f"--ssh-config={SSH_CONFIG}", f"--port={port}", f"--folder=~/{way}"]
            with network_of(way):
                User(laptop, folder / way).run(
                    "up", *NODES, *flags, "--packages=none", "--env=MR_SLOTS=1"
                )
        contenders = [
            measure.Contender(
                f"{job}, {way}",
                laptop.command(
                    "env", f"HOME={folder / way}", sys.executable, __file__, "--job", job, str(text)
                ),
                partial(network_of, way),
            )
            for job in JOBS
            for way in PORTS
        ]
        env = {name: os.environ[name] for name in ("PATH", "PYTHONPATH")}
        return measure.compete(contenders, rounds, env)


def main() -> None:
    if sys.argv[1:2] == ["--job"]:
        with ServerInterface(progress=False) as server:
            JOBS[sys.argv[2]](server, sys.argv[3])
        return
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n", 1)[0])
    parser.add_argument("--megabytes", type=float, default=200)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if "MAP_REDUCE_TEST_APART" not in os.environ:
        path = f"{os.environ['PATH']}:/usr/sbin:/sbin"
        command = (*APART, "bash", "-c", FIRST_PROCESS, "tunnel", sys.executable, *sys.argv)
        os.execvpe(command[0], command, {**os.environ, "PATH": path, "MAP_REDUCE_TEST_APART": "1"})
    print(measure.describe_machine())
    with tempfile.TemporaryDirectory(dir="/run") as folder:  # it ends with the namespaces
        timings = compare(Path(folder), options.megabytes, options.rounds)
    if failures := [f"{name}: {each.failure}" for name, each in timings.items() if each.failure]:
        sys.exit("\n".join(failures))
    rows = []
    for job in JOBS:
        direct, tunnel = (timings[f"{job}, {way}"] for way in PORTS)
        if direct.digest != tunnel.digest:
            sys.exit(f"{job}: the answers differ")
        figures = (direct.median_s, tunnel.median_s, tunnel.median_s / direct.median_s)
        rows.append((job, *(f"{figure:.2f}" for figure in figures)))
    measure.print_table((f"{options.megabytes:g} MB", "direct, s", "tunnel, s", "ratio"), rows)
    print("answers are equal")


if __name__ == "__main__":
    main()
