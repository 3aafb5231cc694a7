"""Fakes and helpers for the direct tests of the shuffle, reduce and pipeline modules."""

import io
import pickle
import random
from contextlib import closing, contextmanager

from map_reduce.execution.pipeline.staged_functions import StageTask
from map_reduce.execution.shuffle.runs import decode_own_segment
from map_reduce.util.user_warnings import logged_warnings


class FakeGauge:
    """Reports low memory at every ``period``-th check, or never if the period is 0."""

    bound_bytes = 1 << 30

    def __init__(self, period=0, headroom=False):
        self.period = period
        self.headroom = headroom
        self.checks = 0
        self.spills = 0

    def is_over(self):
        self.checks += 1
        return bool(self.period) and self.checks % self.period == 0

    def should_spill_after(self, pickled_bytes):
        return self.is_over()

    def has_headroom(self):
        return self.headroom

    def record_spill(self):
        self.spills += 1

    def growth(self):
        return 0.0


class Unpicklable:
    def __init__(self, error=ValueError):
        self.error = error

    def __reduce__(self):
        raise self.error("not today")

    def __repr__(self):
        return "<unpicklable>"


def random_pairs(keys, count, seed=0):
    """Return pairs with random keys, whose values are their positions."""
    return list(zip(random.Random(seed).choices(keys, k=count), range(count), strict=True))


def grouped(pairs):
    groups = {}
    for key, value in pairs:
        groups.setdefault(key, []).append(value)
    return groups


def unzip(pairs):
    return [key for key, _ in pairs], [value for _, value in pairs]


def flat_lists(groups):
    """Return the keys, the counts and the values of a segment with these groups."""
    lists = groups.values()
    return list(groups), [*map(len, lists)], [value for values in lists for value in values]


def segment_pairs(segment):
    """Return the pairs of a segment, decoding it first if necessary."""
    if isinstance(segment, bytes):
        segment = decode_own_segment(segment)[1]
    keys, counts, values = segment.lists
    if counts is not None:
        assert min(counts) > 0
        keys = [key for key, count in zip(keys, counts, strict=True) for _ in range(count)]
    return list(zip(keys, values, strict=True))


def read_chunks(data):
    """Return the (keys, values) chunks of a task's output."""
    file = io.BytesIO(data)
    chunks = []
    while file.tell() < len(data):
        chunks.append(pickle.load(file))
    return chunks


def read_values(part):
    return [value for _, values in read_chunks(part.inline) for value in values]


def read_pairs(part):
    return [pair for chunk in read_chunks(part.inline) for pair in zip(*chunk, strict=True)]


def store_pairs(path, *chunks):
    """Write lists of pairs as a stage's output or key sample."""
    path.write_bytes(b"".join(pickle.dumps(unzip(pairs)) for pairs in chunks))
    return path


def write_pairs(writer, *chunks):
    """Write lists of pairs, with a flush between them, and return the finished part."""
    with closing(writer):
        for number, pairs in enumerate(chunks):
            if number:
                writer.flush()
            for key, value in pairs:
                writer.keys.append(key)
                writer.values.append(value)
        return writer.finish()


def write_values(writer, *chunks):
    return write_pairs(writer, *([(None, value) for value in values] for values in chunks))


def stage_task(stage=1, input=0, **fields):
    return StageTask(stage, input, False, 2, {}, {}, lambda: ("f", "line", 7))._replace(**fields)


@contextmanager
def collected_warnings():
    """Provide a list that holds the library's warnings after the block."""
    texts = []
    with logged_warnings(raises=False) as log:
        yield texts
    texts += [text for _, text in log.as_tuple()]


def probe_for(lookup):
    """Return a function that joins one row, as specified by a single-column ``fusion.Lookup``."""

    def probe(row):
        match = lookup.first.get(row[lookup.names[0]])
        if lookup.keeps is not None:
            return [row] if bool(match) is lookup.keeps else []
        return [(row, match)] if match or lookup.keeps_unmatched else []

    return probe
