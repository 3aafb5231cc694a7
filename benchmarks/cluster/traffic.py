"""Count the bytes that jobs move between hosts with their own links and disks.

    sudo python benchmarks/run.py cluster/traffic --megabytes 100 --jobs sort join

    sort      sort a CSV table, and save it
    join      a shuffled join of two tables, then an aggregate
    distinct  remove repeated lines, and save the others
    pagerank  ten rounds after persist()
    count     count some rows of a table
    upload    two such counts, of a file that only the script has
    model     two loops with one array

Each job gets a new cluster, and its answer is checked. Files are in a folder that each host has
mounted for itself. The time is that of the job alone. The other figures cover the whole script,
and are multiples of the input:

    links     all that the nodes and the script have sent
    busiest   the most that one link has carried in one direction
    script    all that the script has sent
    disks     the peak of the private disks together, without the input
    files     all that was read from the shared folder or written to it; not part of "links"

Everything exists only in namespaces of this program, and in TMPDIR. Nodes and script inherit MR_
variables and PYTHONPATH. It needs root, iproute2, bindfs, psutil, NumPy and pyarrow.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from cluster import traffic_data, traffic_jobs
from lib import measure
from lib.disk_hosts import (
    OWN_PROCESSES,
    POLL_S,
    TOOLS,
    WAIT_S_MAX,
    DiskHost,
    disk_hosts,
    wait_until,
)
from lib.namespaces import SUBNET, run_tool
from map_reduce.session.node_process import program_command

PORT = 9000
PROGRAM = program_command()
PRIVATE_INPUT = ("upload", "model")
HEAD = ("job", "MB", "links", "busiest", "script", "disks", "files", "time, s")
KILL_CHECK_S = 0.5

SORTED_COLUMNS = {"map-reduce": 2, "spark": 1}
"""The second column numbers the rows, so it shows if a sort is stable. Spark's is not."""

FIRST_PROCESS = 'mount -t tmpfs -o mode=755 run /run && "$@"; exit'
"""The names of network namespaces are in /run, so several runs do not see each other."""


def issue_certificates(folder: Path) -> None:
    for words in ("init", f"issue node --network {SUBNET}.0/24", "issue --client user"):
        run_tool(*PROGRAM, "certs", *words.split(), "--folder", str(folder / "certs"))


def install_certificate(host: DiskHost, name: str) -> dict[str, str]:
    """Return the variables with which programs of the host use it."""
    shutil.copytree(host.folder / "certs" / name, host.root / "certs")
    return {"MR_CERTS_FOLDER": str(host.folder / "certs")}


def start_ring(hosts: Sequence[DiskHost], address: str, slots: int) -> dict[str, str]:
    """Start a node on all hosts but the last; return the variables for the script on that one."""
    *nodes, script = hosts
    for node in nodes:
        flags = [f"--host={node.link.address}", f"--port={PORT}", f"--slots={slots}"]
        flags += ["--found", f"--join={address}", f"--data-folder={node.folder}/disk/data"]
        variables = install_certificate(node, "node")
        node.start(*PROGRAM, "node", *flags, MR_CLUSTER_ID="traffic", **variables)
    variables = install_certificate(script, "user")
    flags = [f"--address={address}", f"--nodes={len(nodes)}", f"--wait={WAIT_S_MAX:g}"]
    if script.start(*PROGRAM, "ring", *flags, **variables).wait():
        raise RuntimeError(f"the ring has not formed:\n{nodes[0].log.read_text()}")
    script.log.unlink()
    return variables


def start_spark(hosts: Sequence[DiskHost], address: str, slots: int, python: str) -> dict[str, str]:
    """Like :func:`start_ring`. The first host also runs the master."""
    nodes = hosts[:-1]
    home = run_tool(python, "-c", "import pyspark; print(*pyspark.__path__)").strip()
    disk = nodes[0].folder / "disk"
    variables = {
        "SPARK_HOME": home,
        "SPARK_LOCAL_DIRS": str(disk),
        "SPARK_WORKER_DIR": str(disk / "work"),
        "SPARK_WORKER_CORES": str(slots),
        "PYSPARK_PYTHON": python,
        # Only the quick compiler, since a dozen Java processes share this machine.
        "JAVA_TOOL_OPTIONS": f"-XX:TieredStopAtLevel=1 -XX:-UsePerfData -Djava.io.tmpdir={disk}",
    }
    java = f"{home}/bin/spark-class"
    where = ("--host", nodes[0].link.address, "--port", str(PORT))
    nodes[0].start(java, "org.apache.spark.deploy.master.Master", *where, **variables)
    for node in nodes:
        node.start(java, "org.apache.spark.deploy.worker.Worker", f"spark://{address}", **variables)
    wait_until(
        lambda: all("Successfully registered" in node.log.read_text() for node in nodes),
        "Spark's workers to register",
    )
    return variables


class Meter:
    """Counts the bytes of each host, from the moment at which it is made."""

    def __init__(self, hosts: Sequence[DiskHost]) -> None:
        self._hosts = hosts
        self._first_counters = self._read_counters()
        self._first_disks = self._read_disks()
        self.peaks = np.zeros(len(hosts))
        self.peak_together = 0

    def _read_counters(self) -> NDArray[np.int64]:
        return np.array([(*host.link_bytes(), host.file_server_bytes()) for host in self._hosts]).T

    def _read_disks(self) -> NDArray[np.int64]:
        return np.array([host.disk_bytes() for host in self._hosts])

    def moved(self) -> NDArray[np.int64]:
        """Return three rows: the bytes sent, received, and exchanged with the file server."""
        return np.asarray(self._read_counters() - self._first_counters)

    def watch_disks(self, program: subprocess.Popen[bytes], seconds: float) -> bool:
        """Note the peaks for this long, or until the program ends. Return whether it still runs."""
        deadline_s = time.monotonic() + seconds
        while program.poll() is None and time.monotonic() < deadline_s:
            used = self._read_disks() - self._first_disks
            self.peaks = np.maximum(self.peaks, used)
            self.peak_together = max(self.peak_together, used.sum())
            time.sleep(POLL_S)
        return program.returncode is None


def kill_midway(
    victim: DiskHost, program: subprocess.Popen[bytes], meter: Meter, sent_bytes: float
) -> None:
    started_s = time.monotonic()
    while meter.watch_disks(program, KILL_CHECK_S):
        if meter.moved()[0].sum() >= sent_bytes:
            victim.kill()
            print(f"killed {victim.root.name} after {time.monotonic() - started_s:.0f} s")
            return
    if not program.returncode:
        raise RuntimeError("the job ended before a host was killed; give --kill a smaller number")


def run_script(
    hosts: Sequence[DiskHost], engine: str, job: str, size: int, options: argparse.Namespace
) -> Meter:
    """Start a cluster, and run the script on the last host until it has written its answer."""
    *nodes, script = hosts
    address = f"{nodes[0].link.address}:{PORT}"
    for host in hosts:
        host.link.limit(options.mbit)
    if engine == "spark":
        python = options.spark_python
        variables = start_spark(hosts, address, options.slots, python)
    else:
        python = sys.executable
        variables = start_ring(hosts, address, options.slots)
    inputs = script.folder / "shared" / job
    if job in PRIVATE_INPUT:
        shutil.copytree(script.folder / job, script.disk / job)
        inputs = script.folder / "disk" / job
    shutil.copy(traffic_jobs.__file__, script.disk / "program.py")
    arguments = (engine, address, str(options.slots * len(nodes)), job, str(inputs))
    meter = Meter(hosts)
    program = script.start(python, "program.py", *arguments, **variables)
    if options.kill is not None and job == "sort":
        kill_midway(nodes[-1], program, meter, options.kill * size)
    meter.watch_disks(program, float("inf"))
    if program.returncode:
        raise RuntimeError(f"the script has failed:\n{script.log.read_text()}")
    if engine != "spark":
        print(script.log.read_text(), end="")
    return meter


def measure_job(
    engine: str, job: str, inputs: Path, expected: object, options: argparse.Namespace
) -> list[str]:
    """Print the figures of each host, check the answer, and return a row for ``HEAD``."""
    size = sum(path.stat().st_size for path in inputs.iterdir())
    with disk_hosts(options.nodes + 1, options.inside) as hosts:
        try:
            meter = run_script(hosts, engine, job, size, options)
        finally:
            if options.logs:
                options.logs.mkdir(parents=True, exist_ok=True)
                for log in options.inside.glob("host-*/log"):
                    shutil.copy(log, options.logs / f"{job}-{engine}-{log.parent.name}.log")
        sent, received, files = meter.moved() / size
        answer, time_s = json.loads((hosts[-1].disk / "answer.json").read_text())
    by_host = {"sent": sent, "received": received, "disk": meter.peaks / size, "files": files}
    measure.print_table(
        [f"{time_s:.1f} s", *(host.root.name for host in hosts[:-1]), "script"],
        [[name, *(f"{each:.2f}" for each in figures)] for name, figures in by_host.items()],
    )
    if answer is None:
        columns = SORTED_COLUMNS[engine] if job == "sort" else 0
        answer = traffic_data.summarize(sorted(inputs.glob("saved/part-*")), columns)
    if answer != expected:
        raise RuntimeError(f"wrong answer: expected {expected}, got {answer}")
    totals = (sent.sum(), max(*sent, *received), sent[-1], meter.peak_together / size, files.sum())
    cells = (f"{total:.2f}" for total in totals)
    return [f"{job}, {engine}", f"{size / 1e6:.0f}", *cells, f"{time_s:.1f}"]


def measure_all(options: argparse.Namespace) -> None:
    speed = f"{options.mbit:g} Mbit/s" if options.mbit else "no limit"
    print(f"{measure.describe_machine()}; {options.nodes} nodes, links with {speed}")
    folder = options.inside
    (folder / "server").mkdir()
    issue_certificates(folder)
    input_rows = int(options.megabytes * 1e6 / traffic_data.ROW_BYTES)
    rows = []
    failed = []
    for job in options.jobs:
        inputs = folder / job if job in PRIVATE_INPUT else folder / "server" / job
        inputs.mkdir()
        expected = traffic_data.INPUTS[job](inputs, input_rows)
        with_spark = options.spark_python and hasattr(traffic_jobs.WithSpark, job)
        for engine in ("map-reduce", "spark") if with_spark else ("map-reduce",):
            print(f"\n{job}, {engine}")
            try:
                rows.append(measure_job(engine, job, inputs, expected, options))
            except RuntimeError as error:
                print(error)
                failed.append(f"{job} with {engine}")
            for saved in filter(Path.is_dir, inputs.iterdir()):
                shutil.rmtree(saved)
        shutil.rmtree(inputs)
    print()
    measure.print_table(HEAD, rows)
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")
    print("all answers are right")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    jobs = list(traffic_data.INPUTS)
    add = parser.add_argument
    add("--megabytes", type=float, default=100, help="size of each input (default 100)")
    add("--jobs", nargs="+", choices=jobs, default=jobs, metavar="JOB", help="default: all")
    add("--nodes", type=int, default=5, help="default 5")
    add("--slots", type=int, default=2, help="of each node (default 2)")
    add("--mbit", type=float, help="speed of each link in Mbit/s (default: no limit)")
    add("--spark-python", type=os.path.abspath, help="also run Spark, with this interpreter")
    add(
        "--kill",
        type=float,
        nargs="?",
        const=0.5,
        metavar="LINKS",
        help='kill a host during the sort, when "links" reaches this number (default 0.5)',
    )
    add("--logs", type=Path, metavar="FOLDER", help="keep the output of all hosts here")
    add("--inside", type=Path, help=argparse.SUPPRESS)
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    if options.inside:
        measure_all(options)
        return
    if os.geteuid():
        sys.exit("This benchmark makes namespaces and mounts. Run it as root.")
    if missing := [tool for tool in TOOLS if not shutil.which(tool)]:
        sys.exit(f"Install the programs that this benchmark needs: {', '.join(missing)}.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the folder is deleted
    with tempfile.TemporaryDirectory(prefix="traffic-") as folder:
        apart = (*OWN_PROCESSES, "--net", "bash", "-c", FIRST_PROCESS, "traffic")
        again = (sys.executable, "-u", *sys.argv, f"--inside={folder}")
        sys.exit(subprocess.call([*apart, *again]))


if __name__ == "__main__":
    main()
