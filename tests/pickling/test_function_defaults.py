"""Default arguments of functions that are pickled by value."""

import pickle

from map_reduce.pickling.pickler import Pickler, dump_bytes


def test_unpickled_function_keeps_positional_and_keyword_only_defaults():
    def collect(first, second=2, *, third=3):
        return first, second, third

    copy = pickle.loads(dump_bytes(collect, Pickler))
    assert copy is not collect
    assert copy(1) == (1, 2, 3)
