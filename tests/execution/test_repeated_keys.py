"""Segment compression avoids storing values that duplicate their keys."""

from __future__ import annotations

import random

import pytest

from map_reduce.execution.shuffle import segments

KEYS = [random.Random(n).randbytes(50).hex() for n in range(2000)]


def measure(values):
    """Return the compressed size of a segment, after checking that it round-trips."""
    plain = segments.encode_segment(0, KEYS, [], values)
    body = plain[segments.HEADER.size :]
    header, compressed = segments.compress_segment(segments.read_header(plain, ""), body)
    assert segments.decode_segment(segments.read_header(header, ""), compressed, "").body == body
    return len(compressed)


def test_values_equal_to_their_keys_compress_well():
    assert measure([*KEYS]) < 1.1 * measure([None] * len(KEYS))


@pytest.mark.parametrize("at", [0, -1])
def test_segment_round_trips_if_one_value_differs_from_its_key(at):
    values = [*KEYS]
    values[at] = values[at][::-1]
    measure(values)
