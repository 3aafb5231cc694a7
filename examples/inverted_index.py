"""Build an inverted index, which lists the lines on which each word occurs.

python examples/inverted_index.py
python examples/inverted_index.py --file book.txt --word whale --word sea
"""

import argparse
import re
from pathlib import Path

from map_reduce import Files, Pipeline, ServerInterface, origin
from map_reduce.errors import MapReduceError

SAMPLE = Path(__file__).with_name("sample.txt")
WORD = re.compile(r"[^\W\d_]+(?:['’][^\W\d_]+)*")


def build_index(lines: Pipeline[str]) -> dict[str, list[int]]:
    # A key's values keep their input order, so each file's line numbers are already sorted.
    index = lines.flat_map(locate_words).reduce_by_key(lambda word, numbers: list(numbers))
    return dict(index.collect())


def locate_words(line: str) -> list[tuple[str, int]]:
    number = origin().number
    assert number is not None, "every line of a file has a number"
    # origin() counts lines from 0, but readers expect them to start at 1.
    line_number = number + 1
    return [(word, line_number) for word in set(WORD.findall(line.lower()))]


def main() -> None:
    parser = argparse.ArgumentParser(description="Index the words of a text by line.")
    parser.add_argument("--file", action="append", help="a text file")
    parser.add_argument("--word", action="append", help="look up this word (may be repeated)")
    parser.add_argument("--letters", type=int, default=8, help="else print words this long or more")
    parser.add_argument("--address", help="HOST:PORT of a cluster's node")
    options = parser.parse_args()
    files = Files(*sorted(set(options.file or [SAMPLE])))

    try:
        with ServerInterface(options.address) as server:
            index = build_index(server.read(files))
    except MapReduceError as error:
        raise SystemExit(f"inverted_index: {error}") from None

    if options.word:
        words = [word.lower() for word in options.word]
    else:
        words = sorted(word for word in index if len(word) >= options.letters)
    for word in words:
        print(f"{word}: {', '.join(str(line) for line in index.get(word, ())) or 'nowhere'}")


if __name__ == "__main__":
    main()
