"""Measure what ``Cache(per_item=True)`` costs and saves. Needs Linux.

    python benchmarks/run.py speed/by_item [--items 10000 100000] [--rounds 3]

A pipeline maps rows of 100 bytes on eight slots. The second run has one more row, at the start of
the file. The slow function sleeps for 2 ms. The trivial one provably only computes, and the quick
one could sleep, but does not. These two get 20 times as many rows.

Storing costs the difference between the first runs with and without the option. Finding costs the
difference between the second run and a first run of the trivial function. Processor time is that
of all processes, and memory is the peak of the largest one.
The exit status is 1 if a result differs.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path
from typing import NamedTuple

from lib import markdown, measure, usage

TRIVIAL_FACTOR = 20
MB = 1e6


class Runs(NamedTuple):
    first: usage.Run
    second: usage.Run
    second_calls: int


def write_rows(path: Path, ids: range) -> None:
    with path.open("w") as file:
        for number in ids:
            print(json.dumps({"id": number, "text": f"row {number} ".ljust(76, "x")}), file=file)


def run_twice(items: int, function: str, cache: str) -> Runs:
    """Start with an empty cache, and run the program before and after an insertion."""
    with measure.isolated_environment() as env:
        folder = Path(env["TMPDIR"])
        env["MR_CACHE_FOLDER"] = str(folder / "cache")
        data, call_log = folder / "rows.jsonl", folder / "calls"
        script = measure.CONTENDERS / "cached_rows.py"
        command = [str(word) for word in (sys.executable, script, data, function, cache, call_log)]
        runs = []
        for first_id in 0, -1:
            write_rows(data, range(first_id, items))
            call_log.write_bytes(b"")
            runs.append(usage.time_contender(command, env))
        return Runs(runs[0], runs[1], call_log.stat().st_size)


def compare(items: int, function: str, rounds: int) -> tuple[Runs, Runs]:
    """Return the medians without and with the option."""
    samples: dict[str, list[Runs]] = {"plain": [], "by-item": []}
    for _ in range(rounds):
        for cache, own in samples.items():
            own.append(run_twice(items, function, cache))
    if len({(one.first.result, one.second.result) for own in samples.values() for one in own}) > 1:
        sys.exit(f"Failed: the results of the {function} function differ")
    plain, by_item = (
        Runs(usage.summarize(firsts), usage.summarize(seconds), max(calls))
        for firsts, seconds, calls in (zip(*own, strict=True) for own in samples.values())
    )
    return plain, by_item


def measure_column(items: int, rounds: int) -> dict[str, str]:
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


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--items", type=int, nargs="+", default=[10_000, 100_000])
    parser.add_argument("--rounds", type=int, default=3)
    flags = parser.parse_args()
    print(f"{flags.rounds} rounds, {measure.describe_machine()}\n")
    columns = [measure_column(items, flags.rounds) for items in flags.items]
    print(markdown.row("", *(f"{items:,} rows" for items in flags.items)))
    print(markdown.row("---", *["---:"] * len(columns)))
    for name in columns[0]:
        print(markdown.row(name, *(column[name] for column in columns)))


if __name__ == "__main__":
    main()
