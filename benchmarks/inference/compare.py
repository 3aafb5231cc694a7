"""Embed images and texts with one GPU: map-reduce against a tuned PyTorch DataLoader.

    python benchmarks/run.py inference/compare [--device cuda] [--work images texts] [--scale 1]

    --device cuda        ResNet-50 and a BERT of MiniLM's size, with seeded weights, as float16
    --device cpu         the same models on the processors; use it with --scale 0.002
    --device modelled    sleeps stand for a GPU and 16 processors (``modelled.py``)

Each contender is a new process that reads one Parquet file and saves the vectors as Parquet. The
rate is from the first decoding until the files are complete. The steady rate is between a quarter
and nine tenths of the model's results, so it omits the loading of the model.

It needs torch, transformers, Pillow and pyarrow. The exit status is 1 if the vectors differ.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import numpy
import pyarrow.parquet

from inference import data, modelled
from inference.events import LOG_VARIABLE, read_events
from lib import measure

ITEMS = {"images": 80_000, "texts": 1_000_000}
MODELLED_ITEMS = {"images": 8_192, "texts": 131_072}

CONTENDERS = {
    "images": ("dataloader", "on_gpu", "gpus_per_worker"),
    "texts": (
        "dataloader",
        "dataloader_by_length",
        "on_gpu",
        "on_gpu_by_length",
        "gpus_per_worker",
    ),
}

ONE_WORKER_FRACTION = 1 / 16
"""The part of the input that ``gpus_per_worker`` gets, since its only worker does everything."""

COMPARED_ROWS = 4096

DIFFERENCE_MAX = 0.05
"""Largest difference between two contenders' vectors, relative to that between two rows.

The last digits of a vector depend on the shape of its batch.
"""


class Outcome(NamedTuple):
    """The medians of these fields are reported. ``vectors`` are evenly spaced rows, by their id."""

    wall_s: float
    rate: float
    steady_rate: float
    vectors: dict[int, Any]


def run_contender(name: str, work: str, count: int, options: argparse.Namespace) -> Outcome:
    device = options.device
    source = data.ensure_table(options.data, work, count, has_files=device != "modelled")
    with measure.isolated_environment() as env:
        log, target = Path(env["TMPDIR"], "events"), Path(env["TMPDIR"], "vectors.parquet")
        env[LOG_VARIABLE] = str(log)
        if device != "cuda":
            # This lists the node's GPUs, and no contender opens it.
            env["MR_GPUS"] = "0"
        script = Path(__file__).with_name("contender.py")
        started_s = time.perf_counter()
        measure.run([*map(str, (sys.executable, script, name, work, device, source, target))], env)
        wall_s = time.perf_counter() - started_s
        times_s, done = read_events(log)
        vectors = read_vectors(target, count)
    if device == "modelled":
        times_s /= modelled.SLOWDOWN
    low, high = numpy.searchsorted(done, [0.25 * done[-1], 0.9 * done[-1]])
    steady_rate = (done[high] - done[low]) / (times_s[high] - times_s[low]) if high > low else 0
    return Outcome(wall_s, count / (times_s[-1] - times_s[0]), steady_rate, vectors)


def read_vectors(folder: Path, count: int) -> dict[int, Any]:
    tables = [*map(pyarrow.parquet.read_table, sorted(folder.glob("*.parquet")))]
    table = pyarrow.concat_tables(tables)
    if table["id"].to_pylist() != [*range(count)]:
        sys.exit("Failed: rows are missing, or out of order")
    sample = table.take([*range(0, count, 1 << (count // COMPARED_ROWS).bit_length())])
    return dict(zip(sample["id"].to_pylist(), sample["vector"].to_pylist(), strict=True))


def measure_difference(one: Outcome, other: Outcome) -> float:
    ids = sorted(one.vectors.keys() & other.vectors.keys())
    ours, theirs = (numpy.array([own.vectors[at] for at in ids]) for own in (one, other))
    typical = numpy.median(numpy.linalg.norm(theirs - numpy.roll(theirs, 1, axis=0), axis=1))
    return float(numpy.linalg.norm(ours - theirs, axis=1).max() / typical)


def compare(work: str, options: argparse.Namespace) -> bool:
    """Print the table of one kind of work, and return whether all vectors were equal."""
    items = (MODELLED_ITEMS if options.device == "modelled" else ITEMS)[work] * options.scale
    names = [name for name in CONTENDERS[work] if name in (options.only or CONTENDERS[work])]
    outcomes: dict[str, list[Outcome]] = {name: [] for name in names}
    for _ in range(options.rounds):
        for name, own in outcomes.items():
            fraction = ONE_WORKER_FRACTION if name == "gpus_per_worker" else 1
            own.append(run_contender(name, work, max(8, int(items * fraction)), options))
    differences = [measure_difference(own[0], outcomes[names[0]][0]) for own in outcomes.values()]
    rows = []
    for (name, own), difference in zip(outcomes.items(), differences, strict=True):
        wall_s, rate, steady_rate = numpy.median([one[:3] for one in own], axis=0)
        rows.append(
            (name, f"{rate:,.0f}", f"{steady_rate:,.0f}", f"{wall_s:.1f}", f"{difference:.3f}")
        )
    measure.print_table(
        (f"{items:,.0f} {work}", "items/s", "steady", "seconds", "difference"), rows
    )
    return max(differences) <= DIFFERENCE_MAX


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--device", choices=("cuda", "cpu", "modelled"), default="cuda")
    parser.add_argument("--work", nargs="+", choices=ITEMS, default=[*ITEMS])
    parser.add_argument("--only", nargs="+", choices=CONTENDERS["texts"])
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the number of items")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--data", type=Path, help="a folder that keeps the inputs for later runs")
    options = parser.parse_args()
    print(f"{options.device}; {measure.describe_machine()}")
    with tempfile.TemporaryDirectory(prefix="benchmark-") as temporary:
        options.data = (options.data or Path(temporary)).resolve()
        are_equal = [compare(work, options) for work in options.work]
    if not all(are_equal):
        sys.exit("Failed: the contenders' vectors differ")


if __name__ == "__main__":
    main()
