"""Measure what ``Cache(per_item=True)`` costs and saves, and what files cost. Needs Linux.

    python benchmarks/run.py speed/by_item [--items 10000 100000] [--rounds 3] [--only ring ...]

    embedded    A pipeline maps rows of 100 bytes on eight slots. The second run has one more row,
                at the start of the file. The slow function sleeps for 2 ms. The trivial one
                provably only computes, and the quick one could sleep, but does not. These two get
                20 times as many rows.
    ring        The slow function on a new ring of three nodes, whose start is not measured.
    files       A function gets the paths of files of 100 kB, one for every ten rows, and
                parses them. Each kind of cache has a first and a second run.

Storing costs the difference between the first runs with and without the option. Finding costs the
difference between the second run and a first run of the trivial function. Processor time is that
of all processes, and memory is the peak of the largest one.
The exit status is 1 if a result differs.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from lib import local_ring, markdown, measure, usage

TRIVIAL_FACTOR = 20
ROWS_PER_FILE = 10
FILE_ROWS = 1000
MB = 1e6


class Runs(NamedTuple):
    first: usage.Run
    second: usage.Run
    second_calls: int


def write_rows(path: Path, ids: range) -> None:
    with path.open("w") as file:
        for number in ids:
            print(json.dumps({"id": number, "text": f"row {number} ".ljust(76, "x")}), file=file)


def run_twice(items: int, function: str, cache: str, place: str) -> Runs:
    """Start with an empty cache, and run the program before and after an insertion."""
    with measure.isolated_environment() as env, contextlib.ExitStack() as stack:
        folder = Path(env["TMPDIR"])
        env["MR_CACHE_FOLDER"] = str(folder / "cache")
        data, call_log = folder / "rows.jsonl", folder / "calls"
        script = measure.CONTENDERS / "cached_rows.py"
        command = [*map(str, (sys.executable, script, data, function, cache, call_log, place))]
        node_pids = []
        if place == "ring":
            stack.enter_context(local_ring.running_ring(env))
            node_pids = local_ring.node_pids(env)
        runs = []
        for first_id in 0, -1:
            write_rows(data, range(first_id, items))
            call_log.write_bytes(b"")
            runs.append(usage.time_contender(command, env, node_pids))
        return Runs(runs[0], runs[1], call_log.stat().st_size)


def compare(items: int, function: str, rounds: int, place: str = "embedded") -> tuple[Runs, Runs]:
    """Return the medians without and with the option."""
    samples: dict[str, list[Runs]] = {"plain": [], "by-item": []}
    for _ in range(rounds):
        for cache, own in samples.items():
            own.append(run_twice(items, function, cache, place))
    if len({(one.first.result, one.second.result) for own in samples.values() for one in own}) > 1:
        sys.exit(f"Failed: the results of the {function} function differ")
    plain, by_item = (
        Runs(usage.summarize(firsts), usage.summarize(seconds), max(calls))
        for firsts, seconds, calls in (zip(*own, strict=True) for own in samples.values())
    )
    return plain, by_item


def measure_embedded(items: int, rounds: int) -> dict[str, str]:
    plain, by_item = compare(items, "slow", rounds)
    overheads = {}
    for name in "trivial", "quick":
        without, with_option = compare(TRIVIAL_FACTOR * items, name, rounds)
        ratio = with_option.first.wall_s / without.first.wall_s
        overheads[f"first run of the {name} function, × without"] = f"{ratio:.2f}"
    floor, _ = compare(items, "trivial", rounds)
    storing_s = by_item.first.processor_s - plain.first.processor_s
    finding_s = by_item.second.processor_s - floor.first.processor_s
    return {
        "calls of the second run, without the option": f"{plain.second_calls:,}",
        "calls of the second run": f"{by_item.second_calls:,}",
        "time of the second run, × without": f"{by_item.second.wall_s / plain.second.wall_s:.2f}",
        **overheads,
        "µs of processor time to store a call": f"{storing_s / items * 1e6:.0f}",
        "µs of processor time to find a call": f"{finding_s / items * 1e6:.0f}",
        "peak MB of the second run, without the option": f"{plain.second.peak_bytes / MB:.0f}",
        "peak MB of the second run": f"{by_item.second.peak_bytes / MB:.0f}",
    }


def measure_ring(items: int, rounds: int) -> dict[str, str]:
    plain, by_item = compare(items, "slow", rounds, "ring")
    storing_s = by_item.first.processor_s - plain.first.processor_s
    ratios = [own.wall_s / other.wall_s for own, other in zip(by_item[:2], plain[:2], strict=True)]
    return {
        "ring: calls of the second run": f"{by_item.second_calls:,}",
        "ring: time of the first run, × without": f"{ratios[0]:.2f}",
        "ring: time of the second run, × without": f"{ratios[1]:.2f}",
        "ring: µs of processor time to store a call": f"{storing_s / items * 1e6:.0f}",
    }


def measure_files(items: int, rounds: int) -> dict[str, str]:
    samples: defaultdict[str, list[usage.Run]] = defaultdict(list)
    with measure.isolated_environment() as env:
        data = Path(env["TMPDIR"], "files")
        data.mkdir()
        for number in range(max(1, items // ROWS_PER_FILE)):
            write_rows(data / f"{number}.jsonl", range(number, number + FILE_ROWS))
        command = sys.executable, str(measure.CONTENDERS / "cached_files.py"), str(data)
        for number in range(rounds):
            samples["no cache"].append(usage.time_contender([*command, "none"], env))
            for cache in "plain", "by-item":
                env["MR_CACHE_FOLDER"] = str(data.with_name(f"{cache}-{number}"))
                for run in "first", "second":
                    own = samples[f"{run} run with the {cache} cache"]
                    own.append(usage.time_contender([*command, cache], env))
    if len({run.result for own in samples.values() for run in own}) > 1:
        sys.exit("Failed: the results for the files differ")
    medians = {name: usage.summarize(own) for name, own in samples.items()}
    return {
        f"files: {name}, s (processor s)": f"{run.wall_s:.2f} ({run.processor_s:.2f})"
        for name, run in medians.items()
    }


PARTS = {"embedded": measure_embedded, "ring": measure_ring, "files": measure_files}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--items", type=int, nargs="+", default=[10_000, 100_000])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=list(PARTS), default=list(PARTS))
    flags = parser.parse_args()
    print(f"{flags.rounds} rounds, {measure.describe_machine()}\n")
    columns = [
        dict(row for part in flags.only for row in PARTS[part](items, flags.rounds).items())
        for items in flags.items
    ]
    print(markdown.row("", *(f"{items:,} rows" for items in flags.items)))
    print(markdown.row("---", *["---:"] * len(columns)))
    for name in columns[0]:
        print(markdown.row(name, *(column[name] for column in columns)))


if __name__ == "__main__":
    main()
