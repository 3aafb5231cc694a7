"""Find the most frequent words in a text for each initial letter.

python examples/top_words.py
python examples/top_words.py --file book.txt --top 5
"""

import argparse
import re
from pathlib import Path

from map_reduce import Files, Pipeline, ServerInterface, reducers
from map_reduce.errors import MapReduceError

SAMPLE = Path(__file__).with_name("sample.txt")
WORD = re.compile(r"[^\W\d_]+(?:['’][^\W\d_]+)*")


def top_words(lines: Pipeline[str], top: int) -> dict[str, list[tuple[int, str]]]:
    counts = lines.flat_map(lambda line: WORD.findall(line.lower())).count_by()
    return dict(counts.map(by_letter).reduce_by_key(reducers.bottom(top)).collect())


def by_letter(pair: tuple[str, int]) -> tuple[str, tuple[int, str]]:
    word, count = pair
    # Counts are negated, so the smallest values are the most frequent words, with ties in
    # alphabetical order.
    return word[0], (-count, word)


def main() -> None:
    parser = argparse.ArgumentParser(description="The most frequent words for each letter.")
    parser.add_argument("--file", action="append", help="a text file, or a pattern for several")
    parser.add_argument("--top", type=int, default=3, help="words for each letter (default 3)")
    parser.add_argument("--address", help="HOST:PORT of a cluster's node")
    options = parser.parse_args()
    files = Files(*sorted(set(options.file or [SAMPLE])))

    try:
        with ServerInterface(options.address) as server:
            best = top_words(server.read(files), options.top)
    except MapReduceError as error:
        raise SystemExit(f"top_words: {error}") from None

    for letter, ranked in sorted(best.items()):
        print(f"{letter}  " + ", ".join(f"{word} {-count:,}" for count, word in ranked))


if __name__ == "__main__":
    main()
