"""Cluster points with k-means (Lloyd's algorithm), running one job per iteration.

python examples/k_means.py
python examples/k_means.py --file points.txt --clusters 5

Each line of the file is a point, with one integer per dimension. The parsed points are persisted,
so only the first iteration reads the file.
"""

import argparse
from functools import partial
from pathlib import Path

from map_reduce import Files, Pipeline, ServerInterface, origin, reducers
from map_reduce.errors import MapReduceError

SAMPLE = Path(__file__).with_name("sample.points")

Point = tuple[int, ...]
# The number of points, and the sums of their coordinates.
Sums = tuple[int, Point]


def k_means(
    lines: Pipeline[str], clusters: int, rounds_max: int
) -> tuple[list[Point], dict[int, Sums], int]:
    """Return the centres, the sums of each non-empty cluster, and the number of rounds."""
    lines = lines.filter(str.strip)
    centres = distinct_points(lines)[:clusters]
    points = lines.map(parse).persist()
    sums: dict[int, Sums] = {}
    previous = None
    rounds = 0
    while centres != previous and rounds < rounds_max:
        assigned = points.map(partial(assign_to_nearest, centres))
        sums = dict(assigned.reduce_by_key(add_up, combine=add_up).collect())
        previous = centres
        centres = [mean(sums[n]) if n in sums else centre for n, centre in enumerate(previous)]
        rounds += 1
    points.release()
    return centres, sums, rounds


def parse(line: str) -> Point:
    return tuple(int(number) for number in line.split())


def distinct_points(lines: Pipeline[str]) -> list[Point]:
    """Return the distinct points, ordered by the line on which each first occurs."""
    numbered = lines.map(lambda line: (parse(line), origin().number))
    first_lines = dict(numbered.reduce_by_key(reducers.min).collect())
    return sorted(first_lines, key=lambda point: first_lines[point])


def assign_to_nearest(centres: list[Point], point: Point) -> tuple[int, Sums]:
    distances = [squared_distance(point, centre) for centre in centres]
    return distances.index(min(distances)), (1, point)


def squared_distance(point: Point, centre: Point) -> int:
    return sum((a - b) ** 2 for a, b in zip(point, centre, strict=True))


def add_up(cluster: int, parts: list[Sums]) -> Sums:
    points = (point for _, point in parts)
    return sum(count for count, _ in parts), tuple(map(sum, zip(*points, strict=True)))


def mean(sums: Sums) -> Point:
    count, point = sums
    return tuple(round(number / count) for number in point)


def main() -> None:
    parser = argparse.ArgumentParser(description="Find the centres of clusters of points.")
    parser.add_argument("--file", action="append", help="lines of whole numbers")
    parser.add_argument("--clusters", type=int, default=3, help="how many (default 3)")
    parser.add_argument("--rounds", type=int, default=50, help="how many at most (default 50)")
    parser.add_argument("--address", help="HOST:PORT of a cluster's node")
    options = parser.parse_args()
    files = Files(*sorted(set(options.file or [SAMPLE])))

    try:
        with ServerInterface(options.address) as server:
            centres, sums, rounds = k_means(server.read(files), options.clusters, options.rounds)
    except MapReduceError as error:
        raise SystemExit(f"k_means: {error}") from None

    for number, centre in enumerate(centres):
        print(f"{sums[number][0] if number in sums else 0:>6,} points at {centre}")
    print(f"after {rounds} rounds")


if __name__ == "__main__":
    main()
