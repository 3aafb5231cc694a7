"""The example ``inverted_index.py`` of 0.8.0, which uses ``startup``, with its own sample."""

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
    for word in set(WORD.findall(line.lower())):
        # Line numbers start at 0, but readers expect them to start at 1.
        yield word, line_number + 1


def reduce(word: str, lines: list[int]) -> list[int]:
    # Values are passed in input order, so the line numbers are already sorted.
    return lines


def main() -> None:
    parser = argparse.ArgumentParser(description="Index the words of a text by line.")
    parser.add_argument("--file", action="append", help="a text file")
    parser.add_argument("--word", action="append", help="look up this word (may be repeated)")
    parser.add_argument("--letters", type=int, default=8, help="else print words this long or more")
    parser.add_argument("--address", help="HOST:PORT of a cluster's node")
    options = parser.parse_args()
    file, *other_files = set(options.file or [SAMPLE])
    if other_files:
        parser.error("--file takes one value, but got several")

    try:
        with ServerInterface(options.address) as server:
            server.startup(file, map, reduce)
            index = server.await_results()
    except MapReduceError as error:
        raise SystemExit(f"inverted_index: {error}") from None

    if options.word:
        words = [word.lower() for word in options.word]
    else:
        words = sorted(word for word in index if len(word) >= options.letters)
    for word in words:
        print(f"{word}: {', '.join(str(line) for line in index.get(word, ())) or 'nowhere'}")


if __name__ == "__main__":
    SAMPLE.write_text(
        "The sea and the lighthouse\n\nthe keeper's sea, THE SEA\nAn afternoon\nAn afternoon\n"
    )
    main()
