"""Count the pages in a year of logs with the cache: a first run, and a run after one more day.

    python benchmarks/run.py speed/cache [--files 365] [--megabytes 2000] [--rounds 3]

Each run is a whole process, and its time is compared with that of a run without the cache. The exit
status is 1 if a run fails, or if the answers differ.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import shutil
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

from lib import measure
from lib.measure import Contender

FILES = 365
MEGABYTES = 2000
PAGES = 1000
LINES_IN_POOL = 100_000
WITHOUT = "without the cache"


def make_lines(rng: random.Random) -> list[str]:
    """Return lines of a web server's log, in which a few pages have most requests."""
    weights = [1 / rank for rank in range(1, PAGES + 1)]
    return [
        f"10.{rng.randrange(256)}.{rng.randrange(256)}.{rng.randrange(256)} - - "
        f"[01/Jan/2026:{rng.randrange(24):02}:{rng.randrange(60):02}:00 +0000] "
        f'"GET /articles/{page} HTTP/1.1" {rng.choice((200, 200, 200, 304, 404))} '
        f'{rng.randrange(100_000)} "-" "Mozilla/5.0 (X11; Linux x86_64)"\n'
        for page in rng.choices(range(PAGES), weights, k=LINES_IN_POOL)
    ]


def write_logs(folder: Path, files: int, size_bytes: int) -> None:
    rng = random.Random(1)
    pool = make_lines(rng)
    lines = size_bytes * len(pool) // sum(map(len, pool)) // files
    folder.mkdir()
    for day in range(files):
        (folder / f"{day:05}.log").write_text("".join(rng.choices(pool, k=max(1, lines))))


def contenders(logs: Path, python: str = sys.executable) -> list[Contender]:
    def command(mode: str) -> tuple[str, ...]:
        return (python, str(measure.CONTENDERS / "count_pages.py"), mode, str(logs))

    @contextlib.contextmanager
    def empty_cache(env: Mapping[str, str]) -> Iterator[None]:
        shutil.rmtree(env["MR_CACHE_FOLDER"], ignore_errors=True)
        yield

    @contextlib.contextmanager
    def new_log(env: Mapping[str, str]) -> Iterator[None]:
        """Give the last log a content that the cache does not know, with the same answer."""
        last = max(logs.iterdir())
        lines = last.read_text().splitlines(keepends=True)
        random.shuffle(lines)
        last.write_text("".join(lines))
        yield

    return [
        Contender(WITHOUT, command("plain")),
        Contender("first run", command("cached"), empty_cache),
        Contender("one new log", command("cached"), new_log),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description="Count pages in logs, with the cache and without.")
    parser.add_argument("--files", type=int, default=FILES)
    parser.add_argument("--megabytes", type=int, default=MEGABYTES, help="of all files together")
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    with measure.isolated_environment() as env:
        logs = Path(env["TMPDIR"], "logs")
        env["MR_CACHE_FOLDER"] = str(logs.with_name("cache"))
        write_logs(logs, arguments.files, arguments.megabytes * 1_000_000)
        print(f"\n{arguments.files} logs of {arguments.megabytes} MB, {arguments.rounds} rounds")
        print(measure.describe_machine())
        records = measure.compete(contenders(logs), arguments.rounds, env)
    if failures := [f"{name}: {run.failure}" for name, run in records.items() if run.failure]:
        sys.exit("\n".join(failures))
    if len({run.digest for run in records.values()}) > 1:
        sys.exit("The answers differ.")
    rows = [
        (name, f"{run.median_s:.2f}", f"{run.median_s / records[WITHOUT].median_s:.3f}")
        for name, run in records.items()
    ]
    measure.print_table(("", "seconds", "ratio"), rows)


if __name__ == "__main__":
    main()
