"""Time cached calls in a first run, a second run, and a run with 1 % new items. Needs Linux.

    python benchmarks/run.py speed/resume [--items 100000] [--answer-bytes 1000] [--kind text]
        [--rows tuned map ...] [--rounds 3]

The calls take no time, and have ``concurrency=32`` and ``retry=3``. The rows are:

    usual                       threads and SQLite by hand, with a commit for each answer
    tuned                       the same, but it first looks up 2,000 keys at a time, and commits
                                once a second
    map, pipeline               ``server.map`` and a loop over a pipeline, embedded
    map-ring, pipeline-ring     the same on a new ring of three, whose start is not timed

Processor time and writes are those of all processes, and memory is the peak of the largest one,
with its items. The cache of a ring counts with all copies. Writes are only seen if TMPDIR is on a
disk. The exit status is 1 if a run fails, makes a wrong number of calls, or gives other answers.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from lib import local_ring, markdown, measure, usage
from map_reduce.messages.names import is_cache_block
from speed.contenders.paid_answers import ITEM_KINDS

BASELINES = ("usual", "tuned")
ROWS = (*BASELINES, "map", "pipeline", "map-ring", "pipeline-ring")
RUNS = FIRST, AGAIN, SOME_NEW = ("first", "again", "1 % new")
ITEMS = 100_000
ANSWER_BYTES = 1000
MB = 1e6


class Figures(NamedTuple):
    seconds: float
    processor_s: float
    written_mb: float
    memory_mb: float
    cache_files: float
    cache_mb: float


def holds_cache_block(path: Path) -> bool:
    """A node names the file of a block by its digest, its size and its quoted name."""
    return is_cache_block(unquote(path.name.split("-", 2)[-1]))


def list_cache_sizes(env: Mapping[str, str], is_ring: bool) -> list[int]:
    sizes = []
    for path in Path(env["TMPDIR" if is_ring else "MR_CACHE_FOLDER"]).rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # Nodes can still be deleting files.
            if path.is_file() and (not is_ring or holds_cache_block(path)):
                sizes.append(path.stat().st_size)
    return sizes


def measure_row(
    row: str,
    items: int,
    kind: str = "text",
    answer_bytes: int = ANSWER_BYTES,
    python: str = sys.executable,
) -> Iterator[tuple[str, usage.Run, Figures]]:
    """Begin with an empty cache, and yield each run's name, measurement and table row."""
    program, is_ring = row.removesuffix("-ring"), row.endswith("-ring")
    script, new_items = measure.CONTENDERS / "paid_answers.py", max(1, items // 100)
    with measure.isolated_environment() as env, contextlib.ExitStack() as stack:
        env["MR_CACHE_FOLDER"] = str(Path(env["TMPDIR"], "cache"))
        call_log, node_pids = Path(env["TMPDIR"], "calls"), []
        if is_ring:
            stack.enter_context(local_ring.running_ring(env))
            node_pids = local_ring.node_pids(env)
        for run, expected_calls in zip(RUNS, (items, 0, new_items), strict=True):
            call_log.write_bytes(b"")
            sizes = items, new_items if run == SOME_NEW else 0, answer_bytes
            command = [python, script, program, kind, *sizes, call_log]
            used = usage.time_contender([str(word) for word in command], env, node_pids)
            if (calls := call_log.stat().st_size) != expected_calls:
                raise RuntimeError(f'the run "{run}" made {calls} calls, not {expected_calls}')
            cache = list_cache_sizes(env, is_ring)
            costs = used.processor_s, used.written_bytes / MB, used.peak_bytes / MB
            yield run, used, Figures(used.wall_s, *costs, len(cache), sum(cache) / MB)


def print_results(results: Mapping[tuple[str, str], Sequence[Figures]]) -> None:
    """Print the medians as a Markdown table, with a ratio to each program by hand."""
    medians = {
        key: Figures(*map(statistics.median, zip(*rounds, strict=True)))
        for key, rounds in results.items()
    }
    baselines = [name for name in BASELINES if (FIRST, name) in medians]
    head = ["run", "program", "seconds", *(f"× {name}" for name in baselines)]
    head += ["processor s", "MB written", "peak MB", "cache files", "cache MB"]
    lines = [head, ["---"] * 2 + ["---:"] * (len(head) - 2)]
    for run, row in sorted(medians, key=lambda key: RUNS.index(key[0])):
        one = medians[run, row]
        ratios = [one.seconds / medians[run, name].seconds for name in baselines]
        times = [f"{value:.2f}" for value in (one.seconds, *ratios, one.processor_s)]
        sizes = [f"{one.written_mb:,.1f}", f"{one.memory_mb:,.0f}"]
        lines.append([run, row, *times, *sizes, f"{one.cache_files:,.0f}", f"{one.cache_mb:,.1f}"])
    for line in lines:
        print(markdown.row(*line))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--items", type=int, default=ITEMS)
    parser.add_argument("--answer-bytes", type=int, default=ANSWER_BYTES)
    parser.add_argument("--kind", choices=list(ITEM_KINDS), default="text", help="of the items")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--rounds", type=int, default=3)
    flags = parser.parse_args()
    print(f"{flags.items:,} items ({flags.kind}), answers of {flags.answer_bytes:,} bytes")
    print(f"{flags.rounds} rounds, {measure.describe_machine()}\n")
    results: dict[tuple[str, str], list[Figures]] = {}
    digests: dict[bool, object] = {}
    failures: dict[str, str] = {}
    for number in range(flags.rounds):
        for row in (row for row in flags.rows if row not in failures):
            print(f"round {number + 1}/{flags.rounds}: {row}", file=sys.stderr, flush=True)
            try:
                runs = list(measure_row(row, flags.items, flags.kind, flags.answer_bytes))
                for run, used, figures in runs:
                    results.setdefault((run, row), []).append(figures)
                    if digests.setdefault(run == SOME_NEW, used.result) != used.result:
                        failures[row] = f'the answers of the run "{run}" differ from earlier ones'
            except RuntimeError as error:
                failures[row] = str(error)
    print_results(results)
    if failures:
        sys.exit("\n".join(f"Failed: {row}: {reason}" for row, reason in failures.items()))


if __name__ == "__main__":
    main()
