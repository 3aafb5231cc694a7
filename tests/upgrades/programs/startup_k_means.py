"""The example ``k_means.py`` of 0.8.0, which uses ``startup``, with its own sample."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from pathlib import Path

from map_reduce import ServerInterface
from map_reduce.errors import MapReduceError

SAMPLE = Path("sample.points")

Point = tuple[int, ...]
# The number of points, and the sums of their coordinates.
Sums = tuple[int, Point]


def parse(line: str) -> Point:
    return tuple(int(number) for number in line.split())


def nearest_to(centres: list[Point]) -> Callable[[int, str], Iterator[tuple[int, Sums]]]:
    """Return a map function that assigns each point to its nearest centre."""

    def distance(point: Point, centre: Point) -> int:
        return sum((a - b) ** 2 for a, b in zip(point, centre, strict=True))

    def map(line_number: int, line: str) -> Iterator[tuple[int, Sums]]:
        if point := parse(line):
            yield min(range(len(centres)), key=lambda n: distance(point, centres[n])), (1, point)

    return map


def add_up(centre: int, parts: list[Sums]) -> Sums:
    points = (point for _, point in parts)
    return sum(count for count, _ in parts), tuple(map(sum, zip(*points, strict=True)))


def mean(sums: Sums) -> Point:
    count, point = sums
    return tuple(round(number / count) for number in point)


def first_of(line_number: int, line: str) -> Iterator[tuple[Point, int]]:
    if point := parse(line):
        yield point, line_number


def main() -> None:
    parser = argparse.ArgumentParser(description="Find the centres of clusters of points.")
    parser.add_argument("--file", action="append", help="lines of whole numbers")
    parser.add_argument("--clusters", type=int, default=3, help="how many (default 3)")
    parser.add_argument("--rounds", type=int, default=50, help="how many at most (default 50)")
    parser.add_argument("--address", help="HOST:PORT of a cluster's node")
    options = parser.parse_args()
    file, *other_files = set(options.file or [SAMPLE])
    if other_files:
        parser.error("--file takes one value, but got several")

    try:
        with (
            ServerInterface(options.address) as server,
            server.dataset(file) as points,
        ):
            places = server.startup(points, first_of, lambda _, lines: min(lines)).result()
            centres = sorted(places, key=lambda point: places[point])[: options.clusters]
            sums: dict[int, Sums] = {}
            rounds = 0
            while rounds < options.rounds:
                rounds += 1
                sums = server.startup(points, nearest_to(centres), add_up, add_up).result()
                moved = [mean(sums[n]) if n in sums else c for n, c in enumerate(centres)]
                if moved == centres:
                    break
                centres = moved
    except MapReduceError as error:
        raise SystemExit(f"k_means: {error}") from None

    for number, centre in enumerate(centres):
        print(f"{sums[number][0] if number in sums else 0:>6,} points at {centre}")
    print(f"after {rounds} rounds")


if __name__ == "__main__":
    SAMPLE.write_text("".join(f"{n % 3 * 100 + n} {n * n % 47}\n" for n in range(40)))
    main()
