"""A large file's lines are counted only if the job can observe line numbers."""

import functools
from collections.abc import Callable
from typing import Any

import pytest

from map_reduce import Options, maps, origin
from map_reduce.client.inputs.files.line_numbers import needs_line_numbers
from map_reduce.job import Job
from map_reduce.shipping.functions import pickle_functions


def counted(map_: Callable[..., Any], **options: Any) -> bool:
    job = Job(map_, lambda key, values: values, options=Options(**options))
    return needs_line_numbers(job, pickle_functions(job))


class Mapper:
    def unused(self, number, line):
        return [(line, self)]

    def used(self, number, line):
        return [(number, line)]


def asks(number, line):
    return [(origin().number, line)]


def calls(number, line):
    return asks(None, line)


def sees_all(number, line):
    return [(line, locals())]


def in_a_closure(number, line):
    return [(word, 1) for word in line.split() if (lambda: number)()]


def yields(number, line):
    yield line, 1


UNUSED = (
    lambda number, line: [(word, 1) for word in line.split()],
    lambda number, line: [(line, "the original, of unknown origin")],
    *(yields, Mapper().unused, maps.words, maps.matches("a"), maps.fields(1)),
)
USED = (
    lambda number, line: [(line, number)],
    lambda number, line: [(line, number + len(line))],
    lambda *both: [both],
    *(asks, calls, sees_all, in_a_closure, Mapper().used, functools.partial(yields, 1), print),
)


@pytest.mark.parametrize("map_", UNUSED)
def test_lines_are_not_counted_if_map_ignores_their_numbers(map_):
    assert not counted(map_)
    # Skipped records are reported with their line numbers.
    assert counted(map_, on_bad_record="skip:1")


@pytest.mark.parametrize("map_", USED)
def test_lines_are_counted_if_any_code_could_see_their_numbers(map_):
    assert counted(map_)
