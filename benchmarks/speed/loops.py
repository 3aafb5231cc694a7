"""Time everyday loops with server.map, against multiprocessing.Pool, joblib and threads.

    python benchmarks/run.py speed/loops [--scale 1] [--rounds 3] [--loops arrays ...]
        [--contenders server.map fork-tuned ...]

Eight everyday loops count for the geometric means, and ``--loops everyday`` chooses them all. Each
takes about 10 s on two processors:

    files          read, parse and summarise 13,000 small files
    arrays         arrays of 1 MB as items and as results
    shared         random reads in an array of 80 MB, which is an argument of each call
    texts          two million short texts
    uneven         items of which the longest takes 120 times as long as the shortest
    ten_maps       ten maps in a row, of pure Python
    frames         small frames of pandas as items and as results
    matrices       matrices with BLAS

Three more measure waiting:

    tiny           a script with one tiny map, and a further map in that script
    far            items of 8 kB on a ring of three, nearby and with a round trip of 150 ms
    slow_answers   calls with ``concurrency=20``, with and without the cache, against threads

``fork`` and ``spawn`` are ``Pool.map`` with its defaults. A tuned pool uses ``imap`` with a
chunksize for the loop, has one BLAS thread in each process, and gets shared data through its
initializer. map-reduce and joblib have their defaults. ``--contenders`` does not affect ``far`` and
``slow_answers``. The exit status is 1 if a contender fails, or the answers differ.

Each loop is a script in ``contenders/loops/``. To profile one, start it with a contender and a
scale; ``files`` also needs a folder from ``lib/make_readings``:

    python benchmarks/run.py speed/contenders/loops/arrays server.map 1
"""

from __future__ import annotations

import argparse
import contextlib
import math
import shutil
import statistics
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import psutil

from lib import inputs, local_ring, make_readings, measure
from lib.measure import Contender
from lib.relay import HOST, running_relay
from speed.contenders.loops import far
from speed.contenders.loops.maps import MAPS
from speed.items import print_results

EVERYDAY = ("files", "arrays", "shared", "texts", "uneven", "ten_maps", "frames", "matrices")
OURS = ("server.map", "server.executor", "map_reduce.Pool")
ONE_BLAS_THREAD = ("OMP_NUM_THREADS=1", "OPENBLAS_NUM_THREADS=1", "MKL_NUM_THREADS=1")
FURTHER_MAPS = 100
ROUND_TRIP_S = 0.15
SLOTS_PER_NODE = 3

Ratios = dict[str, float]


def command(
    loop: str, contender: str, scale: float, *arguments: str, python: str = sys.executable
) -> tuple[str, ...]:
    variables = ONE_BLAS_THREAD if contender.endswith("-tuned") else ()
    script = str(measure.CONTENDERS / "loops" / f"{loop}.py")
    return ("env", *variables, python, script, contender, str(scale), *arguments)


def ensure_arguments(loop: str, folder: Path, scale: float) -> list[str]:
    """Return the paths that a loop reads, and generate them in ``folder`` if necessary."""
    if loop != "files":
        return []
    write = partial(make_readings.write_readings, files=math.ceil(make_readings.FILES * scale))
    return [str(inputs.ensure(folder / f"readings-{scale:g}", write))]


def compare_maps(loop: str, flags: argparse.Namespace, env: Mapping[str, str]) -> Ratios:
    """Print a loop's table, and return each contender's time over that of the fastest peer."""
    arguments = ensure_arguments(loop, Path(env["TMPDIR"]), flags.scale)
    contenders = [
        Contender(name, command(loop, name, flags.scale, *arguments)) for name in flags.contenders
    ]
    return print_results(loop, measure.compete(contenders, flags.rounds, env))


def time_further_map(contender: str, env: Mapping[str, str], python: str = sys.executable) -> float:
    """Return the median time in seconds of the tiny maps that follow a script's first map."""
    output = measure.run(command("tiny", contender, 1, str(FURTHER_MAPS), python=python), env)
    *times_s, _ = output.splitlines()
    return statistics.median(map(float, times_s))


def compare_tiny_maps(flags: argparse.Namespace, env: Mapping[str, str]) -> dict[str, float]:
    """Print two tables, and return each contender's seconds for a further map."""
    compare_maps("tiny", flags, env)
    medians_s = {name: time_further_map(name, env) for name in flags.contenders}
    rows = [(name, f"{1000 * time_s:.2f}") for name, time_s in medians_s.items()]
    print()
    measure.print_table(("a further tiny map", "ms"), rows)
    return medians_s


def with_certificates(env: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of a ring with certificates. A token is not valid through a relay."""
    folder = tempfile.mkdtemp(dir=env["TMPDIR"])
    local_ring.command(env, "certs", "init", "--folder", folder)
    local_ring.command(env, "certs", "issue", "node", "--host", HOST, "--folder", folder)
    return {**env, "MR_CERTS_FOLDER": str(Path(folder, "node"))}


def listening_ports(env: Mapping[str, str]) -> list[int]:
    """Return the nodes' ports, also those for bulk data."""
    return [
        connection.laddr.port
        for pid in local_ring.node_pids(env)
        for connection in psutil.Process(pid).net_connections()
        if connection.status == psutil.CONN_LISTEN
    ]


def compare_distances(flags: argparse.Namespace, env: Mapping[str, str]) -> None:
    env = with_certificates(env)
    with (
        local_ring.running_ring(env, local_ring.NODES, "--slots", str(SLOTS_PER_NODE)),
        running_relay(listening_ports(env), ROUND_TRIP_S) as relay,
    ):
        nearby = command("far", "server.map", flags.scale)
        relays = [f"{node}={port}" for node, port in relay.ports.items()]
        measure.run(nearby, env)  # The first job of a ring is slower than later ones.
        contenders = [Contender("nearby", nearby), Contender("server.map, far", (*nearby, *relays))]
        print_results("far", measure.compete(contenders, flags.rounds, env))
        times_s = [
            float(measure.run((*nearby, "further", *way), env).splitlines()[0])
            for way in ((), relays)
        ]
        rows = [
            (one.name, f"{time_s:.2f}", f"{time_s / times_s[0]:.2f}")
            for one, time_s in zip(contenders, times_s, strict=True)
        ]
        print()
        measure.print_table(("a further loop, once connected", "seconds", "ratio"), rows)
    if relay.sent_bytes < flags.rounds * flags.scale * far.ITEMS * far.ITEM_BYTES:
        raise RuntimeError(f"the items bypassed the relay, which saw {relay.sent_bytes} bytes")


@contextlib.contextmanager
def empty_cache(env: Mapping[str, str]) -> Iterator[None]:
    shutil.rmtree(env["MR_CACHE_FOLDER"], ignore_errors=True)
    yield


def compare_slow_answers(flags: argparse.Namespace, env: Mapping[str, str]) -> None:
    contenders = [
        Contender(name, command("slow_answers", name, flags.scale), empty_cache)
        for name in ("server.map", "server.map-cached", "ThreadPoolExecutor")
    ]
    print_results("slow_answers", measure.compete(contenders, flags.rounds, env))


def print_summary(ratios: Mapping[str, Ratios], contenders: Sequence[str]) -> None:
    """Print our ratios to the fastest peer and to joblib, and their geometric means."""
    if not ratios or set(contenders) <= set(OURS):
        return
    columns = {}
    for name in OURS:
        if name in contenders:
            columns[f"{name} / best"] = [each[name] for each in ratios.values()]
            if "joblib" in contenders:
                columns[f"{name} / joblib"] = [r[name] / r["joblib"] for r in ratios.values()]
    if columns:
        cells = [
            [f"{ratio:.2f}" for ratio in (*column, statistics.geometric_mean(column))]
            for column in columns.values()
        ]
        print()
        rows = list(zip((*ratios, "geometric mean"), *cells, strict=True))
        measure.print_table(("loop", *columns), rows)


OTHERS = {"tiny": compare_tiny_maps, "far": compare_distances, "slow_answers": compare_slow_answers}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    loops = (*EVERYDAY, *OTHERS)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the sizes")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--loops", nargs="+", choices=(*loops, "everyday"), default=loops)
    parser.add_argument("--contenders", nargs="+", choices=list(MAPS), default=list(MAPS))
    flags = parser.parse_args()
    chosen = [loop for name in flags.loops for loop in (EVERYDAY if name == "everyday" else [name])]
    print(f"Loops at {flags.scale:g} times the usual sizes, {flags.rounds} rounds")
    print(measure.describe_machine())
    ratios, has_failed = {}, False
    with measure.isolated_environment() as env:
        env["MR_CACHE_FOLDER"] = str(Path(env["TMPDIR"], "cache"))
        if "joblib" in flags.contenders and not measure.has(sys.executable, "joblib", env):
            print(f"joblib is left out: {sys.executable} does not have it")
            flags.contenders.remove("joblib")
        for loop in chosen:
            try:
                if loop in OTHERS:
                    OTHERS[loop](flags, env)
                else:
                    ratios[loop] = compare_maps(loop, flags, env)
            except RuntimeError as error:
                print(f"\nFailed: {loop}: {error}")
                has_failed = True
    print_summary(ratios, flags.contenders)
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
