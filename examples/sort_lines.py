"""Sort the lines of a text, and count how often each line occurs.

python examples/sort_lines.py
python examples/sort_lines.py --file "logs/*.gz" --ignore-case
"""

import argparse
from pathlib import Path

from map_reduce import Files, Pipeline, ServerInterface
from map_reduce.errors import MapReduceError

SAMPLE = Path(__file__).with_name("sample.txt")


def sort_lines(lines: Pipeline[str], *, ignore_case: bool) -> list[tuple[str, int]]:
    """Return each distinct non-empty line with its count, in sorted order."""
    counts = lines.filter(lambda line: line != "").count_by()
    if ignore_case:
        # The original line breaks ties, so "Apple" always precedes "apple".
        return counts.sort(lambda pair: (pair[0].casefold(), pair[0])).collect()
    return counts.sort().collect()


def main() -> None:
    parser = argparse.ArgumentParser(description="Sort the lines of a text.")
    parser.add_argument("--file", action="append", help="a text file, or a pattern for several")
    parser.add_argument("--ignore-case", action="store_true", help="a and A are one letter")
    parser.add_argument("--address", help="HOST:PORT of a cluster's node")
    options = parser.parse_args()
    files = Files(*sorted(set(options.file or [SAMPLE])))

    try:
        with ServerInterface(options.address) as server:
            counts = sort_lines(server.read(files), ignore_case=options.ignore_case)
    except MapReduceError as error:
        raise SystemExit(f"sort_lines: {error}") from None

    for line, count in counts:
        print(f"{count:>4}  {line}")


if __name__ == "__main__":
    main()
