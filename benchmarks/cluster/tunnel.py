"""Measure jobs through the ssh tunnel: beside open ports, and from far away.

    sudo python benchmarks/run.py cluster/tunnel [ports] [far] [--megabytes 200] [--rounds 3]

``map-reduce up`` makes clusters on three hosts, with a worker on each host. While the laptop uses
the tunnel, a firewall lets it reach only port 22 of a jump host, so ssh encrypts everything twice
more. The input is on the laptop, and the hosts do not see it. The links have no limit, and all
homes are in memory.

``ports`` compares the tunnel with a cluster that the laptop reaches directly. The time is that of
the whole script, with the login.

``far`` compares a round trip of 150 ms to the jump host with none, for a list of 5,000 items and
for a tenth of the text. Both pass the same relay. It times the whole script, and a further run on a
connected server after a pause.

Everything exists only in namespaces of this program. It needs root, OpenSSH's server and iproute2.
"""

from __future__ import annotations

import argparse
import contextlib
import difflib
import hashlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

from lib import make_text, measure, words
from lib.namespaces import Host, run_tool
from lib.relay import HOST, running_relay
from lib.ssh_hosts import JUMP_HOST, SSH_CONFIG, Machine, User, firewall, machines
from map_reduce import Files, ServerInterface

NODES = ("a", "b", "c")
PORTS = {"direct": 9000, "tunnel": 9100}

ROUND_TRIPS_S = {"nearby": 0.0, "far": 0.15}
ITEMS, ITEM_CHARACTERS = 5000, 100

PAUSE_S = 1.5
"""Before a further run, so that the client has to ask for the nodes again."""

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


def read_list(path: str) -> list[str]:
    with open(path, encoding="utf-8") as file:
        return [file.read(ITEM_CHARACTERS) for _ in range(ITEMS)]


def match_list(server: ServerInterface, path: str) -> None:
    """Find the most similar of a few titles for each text of a list."""
    texts = read_list(path)
    titles = texts[:4]

    def match(text: str) -> float:
        return max(difflib.SequenceMatcher(None, text, title).ratio() for title in titles)

    scores = server.read(texts).map(match).collect()
    measure.report_digest(lambda: hashlib.sha256(repr(scores).encode()).hexdigest())


def count_list(server: ServerInterface, path: str) -> None:
    """There is almost no work, so the time from afar is that of the round trips."""
    measure.report({"characters": sum(server.read(read_list(path)).map(len).collect())})


def digest_files(paths: list[Path]) -> str:
    digest = hashlib.sha256()
    for path in paths:
        digest.update(path.read_bytes())
        path.unlink()
    return digest.hexdigest()[:16]


JOBS: dict[str, Callable[[ServerInterface, str], None]] = {
    job.__name__: job for job in (count_words, search, rewrite, match_list, count_list)
}
PORTS_JOBS = ("count_words", "search", "rewrite")
FAR_JOBS = ("match_list", "count_list", "count_words")


def count_bytes(host: Host) -> int:
    """Return the bytes that a host has sent and received."""
    (link,) = json.loads(run_tool("ip", "-n", host.name, "-s", "-j", "link", "show", "uplink"))
    return sum(link["stats64"][direction]["bytes"] for direction in ("rx", "tx"))


class Site:
    """The laptop and the hosts, with a folder for the laptop's files."""

    def __init__(self, laptop: Host, hosts: Mapping[str, Machine], folder: Path) -> None:
        self.laptop, self.hosts, self.folder = laptop, hosts, folder
        self.env = {name: os.environ[name] for name in ("PATH", "PYTHONPATH")}

    def write_text(self, megabytes: float) -> Path:
        text = self.folder / "text.txt"
        make_text.write(text, int(megabytes * 1e6))
        make_text.end_cleanly(text)
        return text

    def set_up_cluster(self, way: str) -> None:
        if (home := self.folder / way).exists():
            return
        home.mkdir()
        flags = [f"--ssh-config={SSH_CONFIG}", f"--port={PORTS[way]}", f"--folder=~/{way}"]
        with self.network_of(way):
            User(self.laptop, home).run("up", *NODES, *flags, "--packages=none", "--env=MR_SLOTS=1")

    def command(self, way: str, *arguments: object) -> tuple[str, ...]:
        """Return the command that runs this program on the laptop."""
        home = f"HOME={self.folder / way}"
        return self.laptop.command("env", home, sys.executable, __file__, *map(str, arguments))

    @contextlib.contextmanager
    def network_of(self, way: str, _: object = None) -> Iterator[None]:
        before, started_s = count_bytes(self.laptop), time.monotonic()
        with firewall(self.hosts, *[self.laptop.address] * (way == "tunnel")):
            yield
        megabytes = (count_bytes(self.laptop) - before) / 1e6
        took_s = time.monotonic() - started_s
        print(f"    {took_s:.1f} s, {megabytes:.0f} MB on the laptop's link", file=sys.stderr)

    @contextlib.contextmanager
    def at_distance(self, round_trip_s: float, _: object = None) -> Iterator[None]:
        """Let the laptop reach the jump host through a relay."""
        address, config = self.hosts[JUMP_HOST].address, SSH_CONFIG.read_text()
        command = self.command("tunnel", "--relay", address, round_trip_s)
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as relay:
            assert relay.stdout is not None
            way = f" HostName {HOST}\n Port {relay.stdout.readline()} HostKeyAlias {address}\n"
            SSH_CONFIG.write_text(f"Host {JUMP_HOST}\n{way}{config}")
            try:
                with self.network_of("tunnel"):
                    yield
            finally:
                SSH_CONFIG.write_text(config)


def compare_ports(site: Site, megabytes: float, rounds: int) -> None:
    text = site.write_text(megabytes)
    for way in PORTS:
        site.set_up_cluster(way)
    rows = []
    for job in PORTS_JOBS:
        contenders = [
            measure.Contender(
                f"{job}, {way}",
                site.command(way, "--job", job, text),
                partial(site.network_of, way),
            )
            for way in PORTS
        ]
        rows.append(format_row(job, *time_scripts(contenders, rounds, site.env)))
    measure.print_table((f"{megabytes:g} MB", "direct, s", "tunnel, s", "ratio"), rows)


def compare_distances(site: Site, megabytes: float, rounds: int) -> None:
    text = site.write_text(megabytes)
    site.set_up_cluster("tunnel")
    rows = []
    for job in FAR_JOBS:
        runs_s = []
        for round_trip_s in ROUND_TRIPS_S.values():
            with site.at_distance(round_trip_s):
                command = site.command("tunnel", "--further", job, text, rounds)
                runs_s.append(float(measure.run(command, site.env).splitlines()[-1]))
        contenders = [
            measure.Contender(
                f"{job}, {distance}",
                site.command("tunnel", "--job", job, text),
                partial(site.at_distance, round_trip_s),
            )
            for distance, round_trip_s in ROUND_TRIPS_S.items()
        ]
        rows.append(format_row(f"{job}, once connected", *runs_s))
        rows.append(format_row(f"{job}, whole script", *time_scripts(contenders, rounds, site.env)))
    measure.print_table(
        (f"{ITEMS:,} items, {megabytes:g} MB", "nearby, s", "far, s", "ratio"), rows
    )


def time_scripts(
    contenders: list[measure.Contender], rounds: int, env: Mapping[str, str]
) -> list[float]:
    """Return the median time of each. Exit if one fails, or their answers differ."""
    timings = measure.compete(contenders, rounds, env)
    if failures := [f"{name}: {each.failure}" for name, each in timings.items() if each.failure]:
        sys.exit("\n".join(failures))
    if len({each.digest for each in timings.values()}) > 1:
        sys.exit(f"{' and '.join(timings)}: the answers differ")
    return [each.median_s for each in timings.values()]


def format_row(name: str, usual_s: float, other_s: float) -> tuple[str, ...]:
    return (name, *(f"{number:.2f}" for number in (usual_s, other_s, other_s / usual_s)))


def run_job(job: str, path: str) -> None:
    with ServerInterface(progress=False) as server:
        JOBS[job](server, path)


def time_further_runs(job: str, path: str, rounds: str) -> None:
    """Print the median time of the runs after the first one."""
    times_s = []
    with ServerInterface(progress=False) as server:
        JOBS[job](server, path)
        for _ in range(int(rounds)):
            time.sleep(PAUSE_S)
            started_s = time.perf_counter()
            JOBS[job](server, path)
            times_s.append(time.perf_counter() - started_s)
    print(statistics.median(times_s))


def run_relay(address: str, round_trip_s: str) -> None:
    """Print the port of a relay to an ssh server, and run it until the input ends."""
    with running_relay([22], float(round_trip_s), address) as relay:
        print(relay.ports[22], flush=True)
        sys.stdin.read()


ON_THE_LAPTOP: dict[str, Callable[..., None]] = {
    "--job": run_job,
    "--further": time_further_runs,
    "--relay": run_relay,
}


def main() -> None:
    if sys.argv[1:] and sys.argv[1] in ON_THE_LAPTOP:
        ON_THE_LAPTOP[sys.argv[1]](*sys.argv[2:])
        return
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n", 1)[0])
    parser.add_argument("parts", nargs="*", help="ports or far; by default both")
    parser.add_argument("--megabytes", type=float, default=200)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    parts = options.parts or ["ports", "far"]
    if not {*parts} <= {"ports", "far"}:
        parser.error("the parts are ports and far")
    if "MAP_REDUCE_TEST_APART" not in os.environ:
        path = f"{os.environ['PATH']}:/usr/sbin:/sbin"
        command = (*APART, "bash", "-c", FIRST_PROCESS, "tunnel", sys.executable, *sys.argv)
        os.execvpe(command[0], command, {**os.environ, "PATH": path, "MAP_REDUCE_TEST_APART": "1"})
    print(measure.describe_machine())
    with (
        tempfile.TemporaryDirectory(dir="/run") as folder,  # it ends with the namespaces
        machines([JUMP_HOST, *NODES], dict.fromkeys(NODES, JUMP_HOST)) as (laptop, hosts),
    ):
        for host in hosts.values():
            host.boot()
        site = Site(laptop, hosts, Path(folder))
        if "ports" in parts:
            compare_ports(site, options.megabytes, options.rounds)
        if "far" in parts:
            compare_distances(site, options.megabytes / 10, options.rounds)
    print("answers are equal")


if __name__ == "__main__":
    main()
