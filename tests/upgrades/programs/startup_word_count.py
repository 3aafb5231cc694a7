"""The example ``word_count.py`` of 0.8.0, which uses ``startup``, with its own sample."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator
from pathlib import Path

from map_reduce import ServerInterface
from map_reduce.errors import MapReduceError

SAMPLE = Path("sample.txt")
WORD = re.compile(r"[^\W\d_]+(?:['’][^\W\d_]+)*")


def map(line_number: int, line: str) -> Iterator[tuple[str, int]]:
    for word in WORD.findall(line.lower()):
        yield word, 1


def reduce(word: str, counts: list[int]) -> int:
    return sum(counts)


def main() -> None:
    parser = argparse.ArgumentParser(description="Count the words of a text.")
    parser.add_argument("--file", action="append", help="a text file, or a pattern for several")
    parser.add_argument("--top", type=int, default=10, help="how many words to print (default 10)")
    parser.add_argument("--address", help="HOST:PORT of a cluster's node")
    options = parser.parse_args()
    file, *other_files = set(options.file or [SAMPLE])
    if other_files:
        parser.error("--file takes one value, but got several")

    try:
        with ServerInterface(options.address) as server:
            # Partial sums add up to the total, so reduce also works as a combiner. A worker then
            # sends each word once with its count, instead of a 1 for every occurrence.
            server.startup(file, map, reduce, combine=reduce)
            counts = server.await_results()
    except MapReduceError as error:
        raise SystemExit(f"word_count: {error}") from None

    ranked = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    for word, count in ranked[: max(0, options.top)]:
        print(f"{count:>9,}  {word}")
    print(f"{sum(counts.values()):>9,}  words, {len(counts):,} of them distinct")


if __name__ == "__main__":
    SAMPLE.write_text(
        "The sea and the lighthouse\n\nthe keeper's sea, THE SEA\nAn afternoon\nAn afternoon\n"
    )
    main()
