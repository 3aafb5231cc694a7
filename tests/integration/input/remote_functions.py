"""Functions of ``test_remote_input_jobs.py``. Here, workers need not import the test's servers."""

from __future__ import annotations

from pathlib import Path

from map_reduce.mrjob import MRJob


def first(number: int, line: str) -> list[tuple[str, int]]:
    return [(line.split()[0], 1)]


def numbers(number: int, line: str) -> list[tuple[bool, int]]:
    return [(line.split()[1] == str(number), 1)]


def city(number: int, row: dict[str, str]) -> list[tuple[str, int]]:
    return [(row["city"], int(row["amount"]))]


class CountOdd(MRJob):
    """Counts the words of a file that lies beside it."""

    def mapper_init(self):
        self.words = Path("wanted.txt").read_text().split()

    def mapper(self, _, line):
        yield from ((word, 1) for word in line.split() if word in self.words)

    def reducer(self, word, counts):
        yield word, sum(counts)
