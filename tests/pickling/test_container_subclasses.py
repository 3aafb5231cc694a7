"""Subclasses of containers keep both their contents and their own attributes."""

import pickle
from collections import OrderedDict, defaultdict, deque

import pytest

from map_reduce import pickling
from map_reduce.fingerprints.walk import Walk


class Index(defaultdict):
    pass


class Ordered(OrderedDict):
    pass


class Window(deque):
    pass


MAKERS = {
    "defaultdict": lambda number: Index(list, a=[number]),
    "OrderedDict": lambda number: Ordered(a=number),
    "deque": lambda number: Window([number]),
}


def make_labeled(kind, number):
    container = MAKERS[kind](number)
    container.label = "x"
    return container


@pytest.mark.parametrize("kind", MAKERS)
def test_contents_and_attributes_survive_pickling(kind):
    container = make_labeled(kind, 1)
    loaded = pickle.loads(pickling.dumps(container))
    assert (loaded, loaded.label) == (container, "x")


@pytest.mark.long
@pytest.mark.parametrize("kind", MAKERS)
def test_digest_depends_on_contents(kind):
    digests = [Walk().digest(make_labeled(kind, number)) for number in (1, 1, 2)]
    assert digests[0] == digests[1] != digests[2]
