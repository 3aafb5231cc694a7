"""Measure the script's traffic and the cluster's CPU time on Dask, Ray and Spark.

    .venv-engines/bin/python benchmarks/run.py cluster/engine_costs [--only dask] [--megabytes 100]

Three jobs run once with map-reduce and once natively, on the same cluster of two workers: a sort of
JSON lines, five rounds over the persisted lines, and 40 calls of a model that is half as large as
the input. A tiny sort warms up both contenders. The exit status is 1 if their results differ.

The traffic is what would cross the link of the script's machine. That machine also runs Spark's
driver, or the object store of Ray's head node. The kernel counts the bytes of each TCP connection;
a connection that closes during a job is not counted. The CPU time is that of all processes except
the script.

Needs Linux with ``unshare`` and iproute2. Each cluster runs in a network namespace with only
loopback. ``scripts/suites/engines`` creates the environment.
"""

from __future__ import annotations

import argparse
import base64
import hashlib
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from operator import methodcaller
from pathlib import Path

from cluster.engine_programs import ENGINES, MapReduce, Programs
from lib import measure, usage
from speed.engines import ALONE

RECORD_BYTES = 5000
ENGINE_S_MAX = 1200.0


def write_records(path: Path, count: int) -> str:
    """Write records with distinct keys in random order, and return the path as a string."""
    generator = random.Random(0)
    with path.open("w") as file:
        for key in generator.sample(range(count), count):
            text = base64.urlsafe_b64encode(generator.randbytes(RECORD_BYTES * 3 // 4)).decode()
            print(json.dumps({"key": key, "text": text}), file=file)
    return str(path)


def hash_records(folder: Path) -> str:
    """Return a digest of the saved records and their order."""
    digest = hashlib.sha256()
    for path in sorted(folder.glob("[!._]*")):
        for line in filter(None, path.read_text().splitlines()):
            digest.update(json.dumps(json.loads(line), sort_keys=True).encode())
    return digest.hexdigest()


def read_traffic(pids: list[int]) -> Counter[tuple[str, str]]:
    """Return the bytes of each TCP connection between these processes and others, by its ports."""
    sizes = {}
    for line in subprocess.check_output(["ss", "-tinpHO"], text=True).splitlines():
        if any(f"pid={pid}," in line for pid in pids):
            local, peer = (address.rpartition(":")[2] for address in line.split()[3:5])
            sizes[local, peer] = sum(map(int, re.findall(r"bytes_(?:acked|received):(\d+)", line)))
    return Counter({ports: size for ports, size in sizes.items() if ports[::-1] not in sizes})


def run_here(name: str, megabytes: int) -> None:
    """Start an engine, and print each run's table row and result as a line of JSON."""
    folder = Path(tempfile.mkdtemp())
    tiny = write_records(folder / "tiny.jsonl", 100)
    path = write_records(folder / "input.jsonl", megabytes * 1_000_000 // RECORD_BYTES)
    model = random.Random(0).randbytes(megabytes * 500_000)
    with ExitStack() as stack:
        engine = ENGINES[name](stack)
        pids = [os.getpid(), *engine.driver_pids]
        contenders: dict[str, Programs] = {"map-reduce": MapReduce(stack, engine.target)}
        contenders["native"] = engine
        for contender, programs in contenders.items():
            programs.sort(tiny, str(folder / f"{contender}-warm-up"))
        for job in ("sort", "iteration", "model"):
            for contender, programs in contenders.items():
                run = {
                    "sort": methodcaller("sort", path, str(folder / contender)),
                    "iteration": methodcaller("iterate", path),
                    "model": methodcaller("apply", model),
                }[job]
                before = read_traffic(pids)
                with usage.measured() as used:
                    start_s = time.perf_counter()
                    result = run(programs)
                    wall_s = time.perf_counter() - start_s
                traffic_bytes = (read_traffic(pids) - before).total()
                if job == "sort":
                    result = hash_records(folder / contender)
                values = traffic_bytes / 1e6, used.processor_s, wall_s
                cells = [f"{value:.1f}" for value in values]
                print(json.dumps([f"{name}, {job}", contender, *cells, result]), flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", nargs="+", choices=ENGINES, default=[*ENGINES])
    parser.add_argument("--megabytes", type=int, default=50, help="size of the input (default 50)")
    parser.add_argument("--here", choices=ENGINES, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.here:
        run_here(options.here, options.megabytes)
        return 0
    print(f"{options.megabytes} MB; {measure.describe_machine()}", flush=True)
    runs = []
    problems = []
    for name in options.only:
        print(f"running {name}", file=sys.stderr, flush=True)
        command = [sys.executable, __file__, f"--here={name}", f"--megabytes={options.megabytes}"]
        try:
            with measure.isolated_environment() as env:
                output = measure.run([*ALONE, *command], env, ENGINE_S_MAX)
        except RuntimeError as error:
            problems.append(f"{name}: {error}")
        else:
            runs += [json.loads(line) for line in output.splitlines() if line.startswith('["')]
    head = "", "", "script's MB", "cluster's CPU s", "wall s"
    measure.print_table(head, [run[:-1] for run in runs])
    for ours, native in zip(runs[::2], runs[1::2], strict=True):
        if ours[-1] != native[-1]:
            problems.append(f"{ours[0]}: the results differ")
    print("\n".join(problems) or "The results are equal.")
    return bool(problems)


if __name__ == "__main__":
    sys.exit(main())
