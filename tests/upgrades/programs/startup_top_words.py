"""The example ``top_words.py`` of 0.8.0, which uses ``startup``, with its own sample."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator
from pathlib import Path

from map_reduce import ServerInterface, reducers
from map_reduce.errors import MapReduceError

SAMPLE = Path("sample.txt")
WORD = re.compile(r"[^\W\d_]+(?:['’][^\W\d_]+)*")


def words(line_number: int, line: str) -> Iterator[tuple[str, int]]:
    for word in WORD.findall(line.lower()):
        yield word, 1


def by_letter(word: str, count: int) -> Iterator[tuple[str, tuple[int, str]]]:
    yield word[0], (-count, word)


def main() -> None:
    parser = argparse.ArgumentParser(description="The most frequent words for each letter.")
    parser.add_argument("--file", action="append", help="a text file, or a pattern for several")
    parser.add_argument("--top", type=int, default=3, help="words for each letter (default 3)")
    parser.add_argument("--address", help="HOST:PORT of a cluster's node")
    options = parser.parse_args()
    file, *other_files = set(options.file or [SAMPLE])
    if other_files:
        parser.error("--file takes one value, but got several")

    try:
        with ServerInterface(options.address) as server:
            # Built-in reducers automatically act as combiners during the map phase.
            counts = server.startup(file, words, reducers.sum).result()
            # Counts are negated, so the smallest pairs are the most frequent words, with ties in
            # alphabetical order.
            best = server.startup(counts, by_letter, reducers.bottom(options.top)).result()
    except MapReduceError as error:
        raise SystemExit(f"top_words: {error}") from None

    for letter, ranked in sorted(best.items()):
        print(f"{letter}  " + ", ".join(f"{word} {-count:,}" for count, word in ranked))


if __name__ == "__main__":
    SAMPLE.write_text(
        "The sea and the lighthouse\n\nthe keeper's sea, THE SEA\nAn afternoon\nAn afternoon\n"
    )
    main()
