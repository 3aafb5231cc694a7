"""The pickled results of reduce tasks are read as dicts and broadcasts."""

import pickle
import pickletools

import pytest

from map_reduce.errors import BadKeyError, UserCodeError
from map_reduce.pickling import dumps, results
from map_reduce.pickling.broadcast import Broadcast


def dump(entries):
    """Pickle results without a memo, as the C extension does."""
    return pickletools.optimize(pickle.dumps(([*entries], [*entries.values()]), 5))


EXPECTED = {"b": 1, "a": [2], 3: None}
PARTS = [(dump({"b": 1, "a": [2]}), 2), (b"", 0), (dump({3: None}), 1)]


@pytest.mark.parametrize("hops", [0, 1, 2])
def test_broadcast_behaves_like_a_dict(hops):
    mapping = Broadcast(PARTS, "job")
    assert pickle.loads(dumps(mapping.__getitem__))("b") == 1
    for _ in range(hops):
        mapping = pickle.loads(dumps(mapping))
    other = {"a": 0, "c": 0}
    operations = [len, list, lambda m: [*reversed(m)], lambda m: (m["a"], "c" in m, len(m))]
    operations += [lambda m: (m | other, other | m, [*m.items()], [*m.values()], m.copy())]
    for operation in operations:
        assert repr(operation(mapping)) == repr(operation(EXPECTED))
    mapping.copy().clear()
    mapping["a"].append(4)
    changed = pickle.loads(dumps(mapping))
    assert (changed, changed.get("c", default=5)) == (EXPECTED | {"a": [2, 4]}, 5)


def test_results_are_read_in_order_from_position_in_file(tmp_path):
    data = dump({"b": 1, "a": 2}) + dump({"c": range(3)}) + dump({None: 4, "d": 5})
    expected = [("b", 1), ("a", 2), ("c", range(3)), (None, 4), ("d", 5)]
    assert [*results.load_result_dict([(data, 5)], "job").items()] == expected
    with open(tmp_path / "results", "w+b") as file:
        start = file.write(dump({"x": 0, "y": 0}))
        file.write(data)
        file.flush()
        file.seek(start)
        assert [*results.read_result_dict([(file, 5)], "job", pickle.load).items()] == expected


def test_equal_keys_and_unloadable_results_are_reported():
    with pytest.raises(BadKeyError, match="1 of the 4 results of job j7"):
        results.load_result_dict([*PARTS, PARTS[-1]], "j7")
    with pytest.raises(UserCodeError, match="job j7 cannot be unpickled here: ZeroDivisionError"):
        results.load_result_dict([(dump({1: range(2)}), 1)], "j7", lambda file: 1 / 0)


def test_results_are_plain_only_if_no_pickle_has_a_memo():
    plain = dump({1: 2, 3: 4}) + dump({})
    other = pickle.dumps(([1, 3], [2, 4]), 5)
    assert all(map(results.are_plain, (b"", plain, plain * 2)))
    assert not any(map(results.are_plain, (other, plain + other, other + plain, plain[:-1])))
