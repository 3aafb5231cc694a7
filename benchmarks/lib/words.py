"""The user functions of the word count. All contenders call them, or explain why they do not."""

from __future__ import annotations


def map(line_number: int, line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split()]


def reduce(word: str, counts: list[int]) -> int:
    return sum(counts)
