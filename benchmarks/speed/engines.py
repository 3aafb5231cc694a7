"""Count words on Dask, Ray and Spark: with map-reduce, and with the engine's own group-by.

    scripts/measure/word_count --engines [--megabytes 100]          makes text and environment
    PYTHON benchmarks/run.py speed/engines FILE [--only dask ray]   PYTHON must have them

Both ways use the same running cluster on this machine, in turn. Medians are shown; the first round
is a warm-up and does not count. A group-by may take ``--limit-s`` for all its runs. If that is too
short for the first one, the table says "more than". The exit status is 1 if the answers differ.

Every cluster has a network of its own with loopback alone, because Ray listens on the machine's
outer address whatever it is told. Without such a network, Ray is left out.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import json
import operator
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any

from lib import measure, words
from map_reduce import ServerInterface
from speed.contenders import with_peers

Count = Callable[[str], dict[str, int]]

OURS, THEIRS = "map-reduce", "its own group-by"

CLUSTER_S_MAX = 300.0
"""So long may a cluster take besides the group-by: its start, our runs, its end."""

ALONE = (
    *("unshare", "--map-root-user", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"),
    *("sh", "-c", 'ip link set lo up && "$@"; exit $?', "sh"),
)
"""Runs a command in a network and among processes of its own; all of these end with it."""


@contextlib.contextmanager
def embedded() -> Iterator[tuple[Any, Count | None]]:
    """This machine, without an engine."""
    yield "embedded", None


@contextlib.contextmanager
def dask() -> Iterator[tuple[Any, Count]]:
    """Yield a Dask client, and a function that counts with Dask."""
    import dask.bag

    def count(path: str) -> dict[str, int]:
        lines = dask.bag.read_text(path, blocksize="4MB")
        return dict(lines.map(str.split).flatten().frequencies().compute())

    with with_peers.dask_local_cluster() as client:
        yield client, count


@contextlib.contextmanager
def ray() -> Iterator[tuple[Any, Count]]:
    """Yield Ray, and a function that counts with its data sets."""
    import ray

    def count(path: str) -> dict[str, int]:
        lines = ray.data.read_text(path, override_num_blocks=4 * measure.processors())
        word_rows = lines.flat_map(lambda row: [{"word": word} for word in row["text"].split()])
        return {row["word"]: row["count()"] for row in word_rows.groupby("word").count().take_all()}

    ray.init(num_cpus=measure.processors(), include_dashboard=False, log_to_driver=False)
    try:
        yield ray, count
    finally:
        ray.shutdown()


@contextlib.contextmanager
def spark() -> Iterator[tuple[Any, Count]]:
    """Yield a Spark session, and a function that counts with Spark."""
    from pyspark.sql import SparkSession

    def count(path: str) -> dict[str, int]:
        pairs = session.sparkContext.textFile(path).flatMap(str.split).map(lambda w: (w, 1))
        return dict(pairs.reduceByKey(operator.add).collect())

    os.environ["PYSPARK_PYTHON"] = sys.executable
    builder = SparkSession.builder.master(f"local[{measure.processors()}]")
    for name in ("spark.driver.host", "spark.driver.bindAddress"):
        builder = builder.config(name, "127.0.0.1")
    session = builder.config("spark.ui.enabled", "false").getOrCreate()
    try:
        yield session, count
    finally:
        session.stop()


CLUSTERS = {"embedded": embedded, "dask": dask, "ray": ray, "spark": spark}
PACKAGES = {"dask": "distributed", "ray": "ray", "spark": "pyspark"}


def run_here(name: str, path: str, rounds: int, limit_s: float) -> None:
    """Start the cluster, count in turn, and print each run as a line of JSON.

    An alarm ends this process when the group-by has used up its time. Without any time left, the
    group-by does not run.
    """
    with CLUSTERS[name]() as (cluster, count), ServerInterface(cluster, quiet=True) as server:

        def ours(path: str) -> dict[str, int]:
            return server.startup(Path(path), words.map, words.reduce).result()

        last_s, left_s = 0.0, limit_s
        for _ in range(rounds + 1):
            _time(OURS, ours, path)
            if count is not None and left_s > last_s:
                signal.setitimer(signal.ITIMER_REAL, left_s)
                last_s = _time(THEIRS, count, path)
                signal.setitimer(signal.ITIMER_REAL, 0)
                left_s -= last_s


def _time(way: str, count: Count, path: str) -> float:
    begun_s = time.perf_counter()
    counts = count(path)
    took_s = time.perf_counter() - begun_s
    print(json.dumps([way, took_s, measure.digest_of(counts)]), flush=True)
    return took_s


class Runs:
    """What the ways of counting took on one cluster."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.times_s: dict[str, list[float]] = {OURS: [], THEIRS: []}
        self.digests: set[str] = set()

    def measure(
        self, path: str, rounds: int, limit_s: float, env: Mapping[str, str], alone: Sequence[str]
    ) -> None:
        """Run it all in processes of its own.

        Raises:
            RuntimeError: the cluster, or a way of counting, has failed; with what it said last.
        """
        while len(self.times_s[OURS]) <= rounds:
            missing = rounds - len(self.times_s[OURS])
            arguments = [path, "--here", self.name, f"--rounds={missing}", f"--limit-s={limit_s}"]
            command = [*alone, sys.executable, __file__, *arguments]
            with tempfile.TemporaryFile("w+", dir=env["TMPDIR"]) as log:
                status = self._run(command, env, limit_s + CLUSTER_S_MAX, log)
                if status not in (0, -signal.SIGALRM, 128 + signal.SIGALRM):
                    log.seek(0)
                    last = (log.read().strip() or "no message").splitlines()[-1]
                    raise RuntimeError(f"ended with status {status}: {last[:200]}")
            limit_s = 0  # the group-by has had its time

    def _run(
        self, command: Sequence[str], env: Mapping[str, str], wait_s: float, log: IO[str]
    ) -> int:
        with subprocess.Popen(
            command,
            env=dict(env),
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
            start_new_session=True,
        ) as child:
            try:
                output, _ = child.communicate(timeout=wait_s)
            except subprocess.TimeoutExpired:
                raise RuntimeError(f"not done after {wait_s:.0f} s") from None
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)  # workers of a cluster that has no end
        for line in output.splitlines():
            if line.startswith('["'):
                way, took_s, digest = json.loads(line)
                self.times_s[way].append(took_s)
                self.digests.add(digest)
        return child.returncode

    def shown(self, way: str, limit_s: float) -> str:
        """The median, without the first run if there are others."""
        times_s = self.times_s[way]
        if times_s:
            return f"{statistics.median(times_s[1:] or times_s):.1f}"
        return "" if self.name == "embedded" else f"more than {limit_s:.0f}"


def main() -> int:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("file", type=Path)
    parser.add_argument("--only", nargs="+", choices=CLUSTERS, default=[*CLUSTERS])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--limit-s", type=float, default=150.0)
    parser.add_argument("--here", choices=CLUSTERS, help=argparse.SUPPRESS)
    options = parser.parse_args()
    path, rounds, limit_s = str(options.file.resolve()), options.rounds, options.limit_s
    if options.here:
        run_here(options.here, path, rounds, limit_s)
        return 0
    print(f"Word count of {os.path.getsize(path) / 1e6:.0f} MB, in seconds")
    print(measure.describe_machine(), flush=True)
    can_be_alone = subprocess.run([*ALONE, "true"], capture_output=True).returncode == 0
    rows, all_right, digests = [], True, set()
    with measure.isolated_environment() as env:
        for name in options.only:
            print(f"running {name}", file=sys.stderr, flush=True)
            if name in PACKAGES and importlib.util.find_spec(PACKAGES[name]) is None:
                print(f"{name}: left out, as it is not installed here")
                continue
            if name == "ray" and not can_be_alone:
                print("ray: left out, as it can have no network of its own here")
                continue
            runs = Runs(name)
            try:
                runs.measure(path, rounds, limit_s, env, ALONE if can_be_alone else ())
            except RuntimeError as error:
                print(f"{name}: {error}")
                all_right = False
                continue
            digests |= runs.digests
            rows.append((name, *(runs.shown(way, limit_s) for way in (OURS, THEIRS))))
    measure.print_table(("", OURS, THEIRS), rows)
    if len(digests) > 1:
        print("The answers differ.")
    return not all_right or len(digests) > 1


if __name__ == "__main__":
    sys.exit(main())
