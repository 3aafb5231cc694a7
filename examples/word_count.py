"""Count the words of a text, with the classic map and reduce functions.

python examples/word_count.py
python examples/word_count.py --file book.txt --top 20
python examples/word_count.py --file "logs/*.gz" --address 127.0.0.1:9000
"""

import argparse
import re
from collections.abc import Iterator
from pathlib import Path

from map_reduce import Files, ServerInterface
from map_reduce.errors import MapReduceError

SAMPLE = Path(__file__).with_name("sample.txt")
WORD = re.compile(r"[^\W\d_]+(?:['’][^\W\d_]+)*")


def map(line_number: int, line: str) -> Iterator[tuple[str, int]]:
    for word in WORD.findall(line.lower()):
        yield word, 1


def reduce(word: str, counts: list[int]) -> int:
    return sum(counts)


def count_words(server: ServerInterface, files: Files) -> dict[str, int]:
    # Partial sums add up to the total, so reduce also works as a combiner. A worker then sends
    # each word once with its count, instead of a 1 for every occurrence.
    server.startup(files, map, reduce, combine=reduce)
    return server.await_results()


def main() -> None:
    parser = argparse.ArgumentParser(description="Count the words of a text.")
    parser.add_argument("--file", action="append", help="a text file, or a pattern for several")
    parser.add_argument("--top", type=int, default=10, help="how many words to print (default 10)")
    parser.add_argument("--address", help="HOST:PORT of a cluster's node")
    options = parser.parse_args()
    files = Files(*sorted(set(options.file or [SAMPLE])))

    try:
        with ServerInterface(options.address) as server:
            counts = count_words(server, files)
    except MapReduceError as error:
        raise SystemExit(f"word_count: {error}") from None

    ranked = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    for word, count in ranked[: max(0, options.top)]:
        print(f"{count:>9,}  {word}")
    print(f"{sum(counts.values()):>9,}  words, {len(counts):,} of them distinct")


if __name__ == "__main__":
    main()
