"""The fast paths for counting decimal marks agree with parsing each cell."""

from __future__ import annotations

import random
from collections import Counter

from map_reduce.client.inputs.inference.decimal_marks import count_marks
from map_reduce.util.written_numbers import parse_with_each_decimal_mark


def draw_digits(chance):
    return "".join(chance.choices("0019", k=chance.choice([0, 1, 2, 3, 3, 4, 15, 16, 400])))


def test_counts_match_parsing_with_each_mark():
    chance = random.Random(1)
    for _ in range(5000):
        sign = chance.choice(["", "", "-", "+", " ", "$"])
        whole = draw_digits(chance)[:16]
        text = f"{sign}{whole}{chance.choice('..,')}{draw_digits(chance) or 0}"
        marks = [*parse_with_each_decimal_mark(text)]
        is_ambiguous = len(marks) == 2
        expected = (
            marks == ["."],
            marks == [","],
            is_ambiguous and "." in text,
            is_ambiguous and "," in text,
            is_ambiguous and "." in text and sign != "$",
        )
        assert count_marks(Counter({text: 3})) == tuple(3 * one for one in expected), text
