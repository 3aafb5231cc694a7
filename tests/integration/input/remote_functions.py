"""Functions for ``test_remote_input_jobs.py``, kept apart so workers do not import its servers."""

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
    """Counts only the words that are listed in the auxiliary file ``wanted.txt``."""

    def mapper_init(self):
        self.words = Path("wanted.txt").read_text().split()

    def mapper(self, _, line):
        yield from ((word, 1) for word in line.split() if word in self.words)

    def reducer(self, word, counts):
        yield word, sum(counts)
