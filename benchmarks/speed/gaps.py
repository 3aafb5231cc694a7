"""Time programs with much fixed work for each item, beside their alternatives. Needs Linux.

    python benchmarks/run.py speed/gaps [--rounds 3] [--scale 1] [--only groups ...]

All programs run in this script, on an embedded node that has already run a small version of them.
So start-up is not measured. Processor time is that of all processes, and the script's own time is
the serial part of it. It needs NumPy, pandas and pyarrow. The exit status is 1 if a result differs.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
from pyarrow import parquet

from lib import markdown, measure, usage
from map_reduce import ServerInterface, WholeFiles

WARM_UP_SCALE = 0.01
SETTLING_S = 0.2  # The node replaces its workers after an action, which belongs to that action.
FILES_PER_FOLDER = 500
VECTOR_LENGTH = 384
SLOW_CALL_S = 0.0012
PAGES, PAGE_S, SHARING_SLOTS = 200, 0.05, 8


class Program(NamedTuple):
    """Two ways to compute one result. ``summarize`` makes their results comparable, untimed."""

    name: str
    ours: Callable[[], Any]
    alternative: Callable[[], Any]
    aim: str
    summarize: Callable[[Any], Any] = lambda result: result


class Setting(NamedTuple):
    server: ServerInterface
    folder: Path
    scale: float

    def scaled(self, count: int) -> int:
        return max(1, round(count * self.scale))


class Times(NamedTuple):
    wall_s: float
    processor_s: float
    script_s: float


def first_row(group: Any) -> Any:
    return group.head(1)


def make_group_programs(setting: Setting) -> Iterator[Program]:
    groups = setting.scaled(2000)
    numbers = np.arange(4 * groups)
    plain = pd.DataFrame({"customer": numbers % groups, "amount": numbers / 4, "note": "paid"})
    with_gaps = plain.assign(
        discount=np.where(numbers % 3, 0.5, np.nan),
        coupon=[None if number % 7 else "spring" for number in numbers],
        ordered=pd.Timestamp("2026-01-01") + pd.to_timedelta(numbers, "h"),
    )

    def compare(name: str, frame: Any) -> Program:
        rows = setting.server.read(frame)
        return Program(
            f"`map_groups`, {groups:,} small pandas groups, {name}",
            lambda: rows.map_groups("customer", first_row, format="pandas").to_pandas(),
            lambda: pd.concat([first_row(group) for _, group in frame.groupby("customer")]),
            "processor 5",
            lambda result: sorted(result["amount"]),
        )

    yield compare("plain columns", plain)
    yield compare("missing values and dates", with_gaps)


def write_notes(folder: Path, count: int) -> str:
    """Write small text files, and return their pattern."""
    for number in range(count):
        path = folder / str(number // FILES_PER_FOLDER) / f"{number}.txt"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"some words {number}\n" * 20)
    return "*/*.txt"


def read_notes(folder: Path, pattern: str) -> Iterator[str]:
    return (path.read_text() for path in sorted(folder.glob(pattern), key=str))


def make_file_programs(setting: Setting) -> Iterator[Program]:
    count = setting.scaled(50_000)
    folder = setting.folder / "notes"
    pattern = write_notes(folder, count)
    yield Program(
        f"`WholeFiles`, {count:,} small files",
        lambda: setting.server.read(WholeFiles(folder / pattern)).map(len).collect(),
        lambda: [*map(len, read_notes(folder, pattern))],
        "processor 3",
    )


def describe_text(text: str) -> dict[str, Any]:
    words = text.split()
    return {"id": int(words[2]), "words": len(words), "json": json.dumps(sorted(words))}


def price_order(row: dict[str, Any]) -> dict[str, Any]:
    words = row["note"].title().split()
    return {**row, "note": " ".join(sorted(words)), "total": round(row["amount"] * 1.19, 2)}


def embed_as_array(number: int) -> dict[str, Any]:
    vector = np.random.default_rng(number).random(VECTOR_LENGTH, np.float32)
    return {"id": number, "vector": vector / np.linalg.norm(vector)}


def embed_as_list(number: int) -> dict[str, Any]:
    return {"id": number, "vector": embed_as_array(number)["vector"].tolist()}


def embed_slowly(number: int) -> dict[str, Any]:
    """Compute for long enough that the tasks are divided, and the script merges their files."""
    end_s = time.thread_time() + SLOW_CALL_S
    while time.thread_time() < end_s:
        sum(range(1000))
    return embed_as_list(number)


def make_parquet_programs(setting: Setting) -> Iterator[Program]:
    def compare(
        name: str, data: Any, list_items: Callable[[], Iterable[Any]], function: Any
    ) -> Program:
        def save() -> Any:
            rows = setting.server.read(data).map(function)
            return rows.save(setting.folder / "out", format="parquet", mode="overwrite")

        def save_in_loop() -> Any:
            path = setting.folder / "loop.parquet"
            parquet.write_table(pa.Table.from_pylist([*map(function, list_items())]), path)
            return [path]

        def read_ids(paths: list[Path]) -> Any:
            return parquet.read_table(paths, columns=["id"])["id"].to_pylist()

        return Program(f"{name}, saved as Parquet", save, save_in_loop, "wall 1.0", read_ids)

    count = setting.scaled(10_000)
    folder = setting.folder / "letters"
    pattern = write_notes(folder, count)
    files = WholeFiles(folder / pattern)
    yield compare(
        f"{count:,} small files", files, lambda: read_notes(folder, pattern), describe_text
    )
    ids = np.arange(setting.scaled(200_000))
    frame = pd.DataFrame({"id": ids, "amount": ids / 4, "note": [f"paid order {n}" for n in ids]})
    yield compare(
        f"a frame of {len(frame):,} rows", frame, lambda: frame.to_dict("records"), price_order
    )
    numbers = [*range(setting.scaled(20_000))]
    yield compare(f"{len(numbers):,} arrays", numbers, lambda: numbers, embed_as_array)
    yield compare(f"{len(numbers):,} lists of floats", numbers, lambda: numbers, embed_as_list)
    few = numbers[: setting.scaled(2000)]
    yield compare(f"{len(few):,} lists of floats from a slow step", few, lambda: few, embed_slowly)


def list_pages(document: str) -> list[tuple[str, int]]:
    return [(document, number) for number in range(PAGES)]


def translate(page: Any) -> Any:
    time.sleep(PAGE_S)
    return page


def make_sharing_programs(setting: Setting) -> Iterator[Program]:
    """The steps only wait, so the ideal is the time of an equal share of the calls."""
    if setting.scale == WARM_UP_SCALE:
        return
    pages = [*list_pages("a"), *list_pages("b")]

    def wait_for_share() -> Any:
        time.sleep(PAGE_S * len(pages) / SHARING_SLOTS)
        return pages

    with ServerInterface("embedded", slots=SHARING_SLOTS, progress=False) as server:
        documents = server.read(["a", "b"]).flat_map(list_pages)
        group = server.read(pages).group_by(lambda _: 0).flat_map(lambda group: group[1])
        for name, items in ("`flat_map` of two items", documents), ("one large group", group):
            title = f"{len(pages)} slow calls after {name}, {SHARING_SLOTS} slots"
            yield Program(title, items.map(translate).collect, wait_for_share, "wall 1.6")


PARTS: dict[str, Callable[[Setting], Iterable[Program]]] = {
    "groups": make_group_programs,
    "sharing": make_sharing_programs,
    "files": make_file_programs,
    "parquet": make_parquet_programs,
}


def read_clocks() -> Times:
    script_s = time.process_time()
    return Times(time.perf_counter(), usage.read_totals(()).processor_s + script_s, script_s)


def time_call(function: Callable[[], Any]) -> tuple[Times, Any]:
    before = read_clocks()
    started_s = time.perf_counter()
    result = function()
    wall_s = time.perf_counter() - started_s
    time.sleep(SETTLING_S)
    after = read_clocks()
    return Times(
        wall_s, after.processor_s - before.processor_s, after.script_s - before.script_s
    ), result


def measure_program(program: Program, rounds: int) -> str:
    """Return a row of the table, with the medians of the rounds."""
    samples: list[list[Times]] = [[], []]
    for _ in range(rounds):
        results = []
        for function, own in zip((program.ours, program.alternative), samples, strict=True):
            times, result = time_call(function)
            own.append(times)
            results.append(program.summarize(result))
        if results[0] != results[1]:
            sys.exit(f"Failed: the results differ for {program.name}")
    ours, other = (Times(*map(statistics.median, zip(*own, strict=True))) for own in samples)
    ratios = (
        ours.wall_s / other.wall_s,
        ours.processor_s / other.processor_s,
        ours.script_s / other.processor_s,
    )
    cells = [f"{number:.2f}" for number in (other.wall_s, *ratios)]
    # An alternative that only waits has no processor time to compare with.
    if other.processor_s < 0.01 * other.wall_s:
        cells[2:] = "", ""
    return markdown.row(program.name, *cells, program.aim)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--only", nargs="+", choices=list(PARTS), default=list(PARTS))
    flags = parser.parse_args()
    print(f"{flags.rounds} rounds, {measure.describe_machine()}\n")
    print(markdown.row("", "alternative, s", "× wall", "× processor", "× script", "aim"))
    print(markdown.row("---", *["---:"] * 4, "---"))
    with measure.isolated_environment() as env:
        os.environ.update(env)
        server = ServerInterface("embedded", slots=measure.processors(), progress=False)
        for part in flags.only:
            for scale in WARM_UP_SCALE, flags.scale:
                with tempfile.TemporaryDirectory() as folder:
                    for program in PARTS[part](Setting(server, Path(folder), scale)):
                        if scale == flags.scale:
                            print(measure_program(program, flags.rounds), flush=True)
                        else:
                            program.ours()


if __name__ == "__main__":
    main()
