"""An input whose ``len()`` raises is treated as an iterable of unknown length."""

import pytest

from map_reduce import ServerInterface
from map_reduce.client.inputs.items.lengths import count_items
from map_reduce.errors import InputTypeError


class Stream:
    """An iterable whose ``len()`` raises, like tqdm around a generator."""

    def __init__(self, error=TypeError):
        self.error = error

    def __iter__(self):
        return iter([-1, -2, -3])

    def __len__(self):
        raise self.error


def test_item_count_is_shortest_length_only_if_all_lengths_are_known():
    assert count_items([[1, 2, 3], "ab"]) == 2
    assert count_items([[1], Stream()]) is None
    assert count_items([range(1 << 70)]) is None


@pytest.mark.long
@pytest.mark.parametrize("error", [TypeError, NotImplementedError])
def test_every_api_accepts_input_whose_len_raises(error):
    items = Stream(error)
    with ServerInterface("embedded", slots=1, quiet=True) as server, server.executor() as pool:
        assert list(server.map(abs, items)) == [1, 2, 3]
        assert list(server.map(pow, items, [2, 2])) == [1, 4]
        assert list(pool.map(abs, items)) == [1, 2, 3]
        assert server.read(items).map(abs).collect() == [1, 2, 3]
        job = server.startup(items, lambda _, item: [("sum", item)], lambda _, items: sum(items))
        assert dict(job.result()) == {"sum": -6}
        with pytest.raises(InputTypeError, match="a sample from an iterator"):
            server.explain(items, lambda _, item: [("sum", item)], lambda _, items: sum(items))
