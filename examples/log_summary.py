"""Summarise a web server's log in the common log format.

python examples/log_summary.py
python examples/log_summary.py --file "/var/log/apache2/access.log*"
"""

import argparse
import re
from collections.abc import Iterator
from pathlib import Path

from map_reduce import Files, Pipeline, ServerInterface, reducers
from map_reduce.errors import MapReduceError

SAMPLE = Path(__file__).with_name("sample.log")
LINE = re.compile(
    r"(?P<client>\S+) \S+ \S+ \[[^:\]]+:(?P<hour>\d\d):[^\]]*\] "
    r'"\S+ (?P<path>[^ "?]+)[^"]*" (?P<status>\d{3}) (?P<size>\d+|-)'
)

Key = tuple[str, str]
Sums = tuple[int, int]  # requests, bytes


def summarise(lines: Pipeline[str]) -> dict[Key, Sums]:
    aggregates = {"requests": reducers.count, "bytes": reducers.sum}
    totals = lines.flat_map(sizes_by_key).reduce_by_key(aggregates)
    return {key: (total["requests"], total["bytes"]) for key, total in totals.collect()}


def sizes_by_key(line: str) -> Iterator[tuple[Key, int]]:
    """Yield a request's size once for each table, so that one pass computes all tables."""
    request = LINE.match(line)
    if request is None:
        yield ("unreadable", ""), 0
        return
    size = 0 if request["size"] == "-" else int(request["size"])
    yield ("all", ""), size
    for kind in ("status", "hour", "path", "client"):
        yield (kind, request[kind]), size


def print_table(title: str, kind: str, sums: dict[Key, Sums], top: int) -> None:
    """Print the ``top`` entries of a kind by request count. If ``top`` is 0, print all by name."""
    rows = [(name, *numbers) for (of_kind, name), numbers in sums.items() if of_kind == kind]
    rows.sort(key=(lambda row: (-row[1], row[0])) if top else (lambda row: row[0]))
    print(f"\n{title}")
    for name, requests, size in rows[: top or None]:
        print(f"  {name:<20} {requests:>6,} {size:>11,}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Summarise a log in the common log format.")
    parser.add_argument("--file", action="append", help="a log file, or a pattern for several")
    parser.add_argument("--top", type=int, default=5, help="paths and clients shown (default 5)")
    parser.add_argument("--address", help="HOST:PORT of a cluster's node")
    options = parser.parse_args()
    files = Files(*sorted(set(options.file or [SAMPLE])))

    try:
        with ServerInterface(options.address) as server:
            sums = summarise(server.read(files))
    except MapReduceError as error:
        raise SystemExit(f"log_summary: {error}") from None

    requests, size = sums.get(("all", ""), (0, 0))
    unreadable, _ = sums.get(("unreadable", ""), (0, 0))
    print(f"{requests:,} requests, {size:,} bytes sent, {unreadable:,} lines not understood")
    print_table("status              requests       bytes", "status", sums, 0)
    print_table("hour", "hour", sums, 0)
    print_table("path", "path", sums, max(1, options.top))
    print_table("client", "client", sums, max(1, options.top))


if __name__ == "__main__":
    main()
