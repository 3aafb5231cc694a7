"""The generator that ``server.map`` returns."""

import weakref
from collections import deque
from collections.abc import Generator, Sized
from types import GeneratorType

import pytest

from map_reduce.client.loops import results as results_module


@pytest.fixture(autouse=True)
def warned(monkeypatch):
    texts = []
    monkeypatch.setattr(results_module, "prepare_warning", lambda: texts.append)
    return texts


def wrap(*inputs, can_skip=False):
    results = (number for number in range(3))
    return results_module.wrap_results_generator(results, inputs, can_skip=can_skip)


def test_results_have_a_length_and_hold_the_input_until_iteration_starts():
    items = deque("abc")
    find_items = weakref.ref(items)
    results = wrap(range(9), items)
    del items
    assert len(results) == 3
    assert next(results) == 0
    assert find_items() is None
    assert [*results] == [1, 2]
    closed = wrap([1])
    closed.close()
    for used in (results, closed):
        with pytest.raises(TypeError, match="no length once iteration has started"):
            len(used)


def test_results_of_unknown_number_are_a_plain_generator():
    assert type(wrap([1], can_skip=True)) is GeneratorType
    assert type(wrap([1], iter([1]))) is GeneratorType


def test_results_with_a_length_look_like_a_generator():
    results = wrap([])
    assert len(results) == 0
    assert results
    assert isinstance(results, GeneratorType)
    assert issubclass(type(results), Generator)
    assert not isinstance(results, Sized)
    assert not hasattr(results, "__len__")
    assert repr(results).startswith("<generator object server.map (the calls run")
    assert repr(type(results)) == "<class 'generator'>"


def test_only_unread_results_of_a_possibly_nonempty_input_warn(warned):
    wrap([])
    wrap([1]).close()
    next(wrap([1]))
    assert warned == []
    wrap([1])
    wrap(iter([]))
    assert ["made no calls" in text for text in warned] == [True, True]
