"""A broadcast that looks up keys directly in pickled results behaves like the equivalent dict."""

import pickle
import sys
from decimal import Decimal

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from map_reduce.errors import BadKeyError
from map_reduce.pickling.broadcast import Broadcast, BroadcastDict
from map_reduce.util.native import compiled

pytestmark = pytest.mark.skipif(compiled is None, reason="installed without the compiled part")

SEEDS = bytes(range(16))


class Name(str):
    pass


texts = st.text(alphabet="ab\0é漢😀\ud800", max_size=20)
ints = st.one_of(st.integers(-3, 300), st.integers(-(2**63), 2**63 - 1))
keys = st.one_of(texts, ints)
values = st.one_of(ints, st.floats(allow_nan=False), st.none(), st.booleans())
others = st.one_of(
    st.sampled_from([None, True, 1.0, Decimal(2), 2**64, (), (1,), b"a", "a" * 300]),
    texts.map(Name),
)


def pickles_of(results, size=3):
    pairs = [*results.items()]
    pieces = [pairs[first : first + size] for first in range(0, len(pairs), size)] + [[]]
    return [
        (compiled.dump_lists(([key for key, _ in some], [one for _, one in some])), len(some))
        for some in pieces
    ]


def arrived(parts):
    return pickle.loads(pickle.dumps(Broadcast(parts, "job")))


def answers(mapping, key):
    try:
        found = mapping[key]
    except KeyError as error:
        found = error.args
    return repr((found, mapping.get(key), mapping.get(key, "default"), key in mapping))


@pytest.mark.long
@given(st.dictionaries(keys, values), st.lists(st.one_of(keys, others)))
@example({"": 1, 0: 2, "\0": 3, "a": 4, 97: 5}, ["\0\0", False, 0.0])
def test_lookup_behaves_like_a_dict(results, asked):
    held = arrived(pickles_of(results))
    assert isinstance(held, compiled.Lookup)
    for key in [*results, *asked]:
        assert answers(held, key) == answers(results, key)
    assert (len(held), [*held.items()], held) == (len(results), [*results.items()], results)


@pytest.mark.parametrize("value", [1, "text"], ids=["looked up in bytes", "a dict"])
@pytest.mark.parametrize("was_read", [False, True])
def test_broadcast_has_same_methods_in_script_and_workers(value, was_read):
    in_script = Broadcast(pickles_of({"a": value}), "job")
    if was_read:
        in_script.as_dict()
    for held in pickle.loads(pickle.dumps(in_script)), in_script:
        assert held.get("z", default=0) == held.get(default=0, key="z") == 0
        assert held.get(key="a") == value
        assert held.copy() | {"b": 2} == held | {"b": 2} == {"b": 2} | held == {"a": value, "b": 2}
        assert list(reversed(held)) == ["a"]
        for wrong in {"default": 0}, {"key": "a", "otherwise": 0}:
            with pytest.raises(TypeError):
                held.get(**wrong)
        with pytest.raises(TypeError):
            held.get("a", key="a")


def test_lookup_with_other_key_types_does_not_build_a_dict():
    held = arrived(pickles_of({"a": 1, 1: 2}))
    assert [*map(held.get, [None, b"a", ("a",), 2**70, True])] == [None] * 4 + [2]
    assert not isinstance(held._contents, dict)


@pytest.mark.long
def test_large_lookup_finds_all_keys_without_false_positives():
    results = {key: number for number in range(50_000) for key in (number, f"key {number}" * 2)}
    held = arrived(pickles_of(results, 4096))
    assert isinstance(held, compiled.Lookup)
    assert [*map(held.get, results)] == [*results.values()]
    assert not any(f"key {number}" in held or ~number in held for number in range(50_000))


@pytest.mark.parametrize(
    "results",
    [
        {"a": [1]},
        {"a": (1, 2), "b": 3},
        {"a": (1,) * 9},
        {"a": "text"},
        {1.5: 1},
        {(1, 2): 1},
    ],
)
def test_unsupported_results_fall_back_to_a_dict(results):
    held = arrived(pickles_of({"first": 1, **results}))
    assert (type(held), held) == (BroadcastDict, {"first": 1, **results})


def test_duplicate_keys_raise_bad_key_error():
    with pytest.raises(BadKeyError, match="1 of the 2 results"):
        arrived(pickles_of({"a": 1}) * 2)


def test_misuse_raises_same_errors_as_a_dict():
    held = arrived(pickles_of({"a": 1}))
    assert isinstance(held, compiled.Lookup)
    for use in (lambda: held[[]], lambda: [] in held, lambda: held.get(([],)), held.get):
        with pytest.raises(TypeError):
            use()


@given(st.dictionaries(keys, values, min_size=1), st.data())
def test_corrupt_bytes_are_rejected_or_read_within_bounds(results, more):
    data = bytearray(b"".join(piece for piece, _ in pickles_of(results)))
    place = more.draw(st.integers(0, len(data) - 1))
    data[place : place + more.draw(st.sampled_from([1, 2, 999]))] = more.draw(st.binary(max_size=2))
    count = len(results) + more.draw(st.sampled_from([0, 0, -1, 1]))
    try:
        lookup = compiled.Lookup(bytes(data), count, SEEDS)
        found = [lookup.get(key, lookup) for key in results if "\ud800" not in str(key)]
    except ValueError:
        return
    assert sum(value is not lookup for value in found) <= count


def test_lookup_leaks_no_references():
    [(data, count), _] = pickles_of({"a": 1})
    default, key = object(), Name("b")
    before = [sys.getrefcount(thing) for thing in (data, default, key)]
    for _ in range(100):
        assert compiled.Lookup(data, count, SEEDS).get("b", default) is default
        assert answers(arrived([(data, count)]), key)
        with pytest.raises(ValueError, match="cannot be looked up"):
            compiled.Lookup(data, count + 1, SEEDS)
    assert [sys.getrefcount(thing) for thing in (data, default, key)] == before
