"""A bound method can be a job's function even if its object has unused, unpicklable attributes."""

import pickle
import select
import sqlite3
import unittest

import pytest

from map_reduce.errors import FunctionError
from map_reduce.job import Job
from map_reduce.shipping.functions import pickle_functions


class App:
    weights = {"a": 3}  # noqa: RUF012

    def __init__(self):
        self.poller = select.poll()
        self.database = sqlite3.connect(":memory:")
        self.extra = 1

    def weight(self, word):
        return self.weights.get(word, self.extra)

    def map(self, number, line):
        return [(word, self.weight(word)) for word in line.split()]

    def reduce(self, word, weights):
        return sum(weights)

    def rows(self, number, name):
        return self.read(name)

    @property
    def cursor(self):
        return self.database.cursor()

    def read(self, name):
        return self.cursor.execute(name)

    def by_name(self, number, name):
        return getattr(self, "database")  # noqa: B009


@pytest.mark.long
def test_unused_attributes_that_do_not_pickle_are_not_sent():
    app = App()
    map, reduce, *_ = pickle.loads(pickle_functions(Job(app.map, app.reduce)))
    assert map(0, "a b") == [("a", 3), ("b", 1)]
    assert map.__self__ is reduce.__self__
    assert vars(map.__self__) == {"extra": 1}
    assert vars(app).keys() == {"poller", "database", "extra"}


@pytest.mark.long
@pytest.mark.parametrize("method", ["rows", "by_name"])
def test_unpicklable_attribute_used_by_method_is_named_in_the_error(method):
    with pytest.raises(FunctionError, match=r"has the attribute 'database' \(sqlite3.Connection\)"):
        pickle_functions(Job(getattr(App(), method), App().reduce))


@pytest.mark.long
class Cases(unittest.TestCase):
    """A test case whose job functions capture ``self``, which has unpicklable runner state."""

    def runTest(self):
        self.app, self.factor = App(), 2

        def count(text):
            return len(text) * self.factor if text else empty(text)

        def empty(text):
            return count("a") - self.factor

        def words(number, line):
            self.assertFalse(number)  # noqa: PT009
            yield from ((word, count(word)) for word in ["", *line.split()])

        def reduce(word, counts):
            return words.unit, max(counts)

        words.unit = "letters"
        map, its_reduce, *_ = pickle.loads(pickle_functions(Job(words, reduce)))
        assert [*map(0, "a bc")] == [("", 0), ("a", 2), ("bc", 4)]
        assert its_reduce("a", [1, 2]) == ("letters", 2)
        assert [*words(0, "a")] == [("", 0), ("a", 2)]
        with pytest.raises(FunctionError, match="has the attribute 'app'"):
            pickle_functions(Job(lambda number, name: self.app.read(name), reduce))


def test_closure_over_self_ships_only_the_attributes_it_uses():
    [] = Cases().run().errors
