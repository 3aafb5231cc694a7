"""A key's disk-backed values behave like a list."""

from __future__ import annotations

import copy
import heapq
import json
import logging
import pickle
import random
import threading
from array import array
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any

import pytest
from execution_runs import folder
from hypothesis import given, settings
from hypothesis import strategies as st

from map_reduce.execution.shuffle import disk_list, value_file
from map_reduce.execution.shuffle.disk_list import DiskListValues, DiskValues, DiskValuesBuilder
from map_reduce.execution.shuffle.serialization import dumps
from map_reduce.execution.shuffle.value_file import ValueFile
from map_reduce.execution.user_code.secondary_sort import SortingReduce
from map_reduce.util.ordering import in_order


@pytest.fixture(autouse=True, scope="module")
def small_pieces() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(disk_list, "VALUES_MAX", 4)
        patch.setattr(disk_list, "INITIAL_BUFFER_VALUES", 3)
        patch.setattr(value_file, "CACHED_CHUNKS_MAX", 2)
        # Keep even small slices on disk.
        patch.setattr(disk_list, "VALUE_CHUNK_BYTES_MAX", 0)
        patch.setattr(disk_list, "SORT_BATCH_VALUES", 5)
        patch.setattr(disk_list, "FAN_IN", 2)
        patch.setattr(disk_list, "RUNS_MAX", 6)
        yield


@pytest.fixture
def values() -> Iterator[Any]:
    with folder() as here:
        yield stored(here, range(100))
        assert not [*here.iterdir()]


def stored(here: Any, items: Any) -> Any:
    file = ValueFile(here)
    # Interleave the chunks of a second list in the same file.
    other = DiskValuesBuilder(file)
    mine = DiskValuesBuilder(file)
    for number, item in enumerate(items):
        if number % 3:
            mine.append(item)
        else:
            mine.extend(iter([item]))
        other.append("x")
        assert len(mine) == number + 1
    return mine.view()


ANY = st.one_of(st.integers(-3, 3), st.text(max_size=2), st.none(), st.just([1]))
LISTS = st.lists(ANY, max_size=9)
AT = st.integers(-14, 14)
SLICES = st.builds(slice, st.none() | AT, st.none() | AT, st.none() | st.integers(-5, 5))

STEPS: dict[str, Callable[..., Any]] = {
    "get": lambda of, at, cut, value, more: of[at],
    "cut": lambda of, at, cut, value, more: of[cut],
    "go on with a part": lambda of, at, cut, value, more: of[cut],
    "go on with more": lambda of, at, cut, value, more: of + more,
    "go on with more before": lambda of, at, cut, value, more: more + of,
    "go on with it twice": lambda of, at, cut, value, more: 2 * of,
    "contains": lambda of, at, cut, value, more: value in of,
    "count": lambda of, at, cut, value, more: of.count(value),
    "index": lambda of, at, cut, value, more: of.index(value, at),
    "index until": lambda of, at, cut, value, more: of.index(value, 0, at),
    "reversed": lambda of, at, cut, value, more: [*reversed(of)],
    "compare": lambda of, at, cut, value, more: [of == more, of != more, more == of],
    "unpack": lambda of, at, cut, value, more: (lambda first, *rest: (first, rest))(*of),
    "repr": lambda of, at, cut, value, more: repr(of),
    "append": lambda of, at, cut, value, more: of.append(value),
    "extend": lambda of, at, cut, value, more: of.extend(iter(more)),
    "extend by itself": lambda of, at, cut, value, more: of.extend(of),
    "insert": lambda of, at, cut, value, more: of.insert(at, value),
    "pop": lambda of, at, cut, value, more: of.pop(),
    "pop at": lambda of, at, cut, value, more: of.pop(at),
    "remove": lambda of, at, cut, value, more: of.remove(value),
    "set": lambda of, at, cut, value, more: of.__setitem__(at, value),
    "set slice": lambda of, at, cut, value, more: of.__setitem__(cut, more),
    "delete": lambda of, at, cut, value, more: of.__delitem__(at),
    "delete slice": lambda of, at, cut, value, more: of.__delitem__(cut),
    "reverse": lambda of, at, cut, value, more: of.reverse(),
    "sort": lambda of, at, cut, value, more: of.sort(key=repr),
    "sort down": lambda of, at, cut, value, more: of.sort(key=lambda x: len(repr(x)), reverse=True),
    "multiply": lambda of, at, cut, value, more: of.__imul__(2) and None,
    "clear": lambda of, at, cut, value, more: of.clear(),
}


def result_of(step: Callable[..., Any], *given: Any) -> Any:
    try:
        return step(*given)
    except Exception as error:  # noqa: BLE001  the test compares the errors
        return type(error)


@pytest.mark.long
@settings(deadline=None)
@given(
    LISTS,
    st.lists(st.tuples(st.sampled_from(sorted(STEPS)), AT, SLICES, ANY, LISTS), max_size=8),
)
def test_disk_values_behave_like_a_list(items: list[Any], steps: list[tuple[Any, ...]]) -> None:
    with folder() as here:
        expected, got = items, stored(here, items)
        for name, *given in steps:
            wanted = result_of(STEPS[name], expected, *given)
            found = result_of(STEPS[name], got, *given)
            assert found == wanted, name
            if name.startswith("go on") and isinstance(wanted, list):
                expected, got = wanted, found
            if len(expected) > 200:
                break
            assert len(got) == len(expected)
            assert [*got] == expected, name
            assert bool(got) == bool(expected)


def test_all_list_methods_are_overridden() -> None:
    inherited = {"__class_getitem__", "__getattribute__", "__new__"}
    assert vars(list).keys() - vars(DiskValues).keys() <= inherited


def test_disk_values_are_instances_of_list(values: Any) -> None:
    assert isinstance(values, list)
    assert json.loads(json.dumps({"all": values}, indent=1)) == {"all": [*range(100)]}
    assert json.dumps(values) == json.dumps([*range(100)])
    assert [*range(100)] == values
    assert [*range(99), 3] < values
    assert not values > [*range(100), 0]
    assert values <= values[:]
    assert sorted(values, reverse=True) == [*range(99, -1, -1)]
    assert random.Random(1).sample(values, 3) == random.Random(1).sample(range(100), 3)
    with pytest.raises(TypeError, match="unhashable"):
        hash(values)
    match values:
        case [0, *rest]:
            assert rest == [*range(1, 100)]
        case _:
            pytest.fail("it is no sequence")


def test_in_place_add_of_disk_values_extends_the_original_list(values: Any) -> None:
    total = also_total = [-1]
    total += values
    assert total is also_total
    assert total == [-1, *range(100)]
    both = total + values
    assert len(total) == 101
    assert both == [-1, *range(100), *range(100)]


def test_disk_values_convert_to_arrays_and_data_frames(values: Any) -> None:
    numpy = pytest.importorskip("numpy")
    assert numpy.array(values).tolist() == [*range(100)]
    assert numpy.mean(values) == 49.5
    pandas = pytest.importorskip("pandas")
    assert pandas.Series(values).sum() == 4950
    assert pandas.DataFrame({"n": values}).n.max() == 99
    assert pytest.importorskip("pyarrow").array(values).to_pylist() == [*range(100)]


def test_c_code_that_bypasses_list_methods_gets_a_helpful_error(values: Any) -> None:
    with pytest.raises(TypeError, match=r"pass it list\(values\)"):
        heapq.heapify(values)
    with pytest.raises(TypeError, match=r"pass it list\(values\)"):
        heapq.heappush(values, 3)


def test_disk_values_unpickle_as_a_plain_list(values: Any) -> None:
    for again in (
        pickle.loads(pickle.dumps(values)),
        pickle.loads(dumps((values, values)))[1],
        copy.deepcopy(values),
    ):
        assert type(again) is list
        assert again == [*range(100)]
    copied = copy.copy(values)
    copied.append(1)
    assert (len(copied), len(values)) == (101, 100)


def test_mutations_of_stored_values_persist() -> None:
    with folder() as here:
        values = stored(here, [{"n": n} for n in range(30)])
        for value in values:
            value["square"] = value["n"] ** 2
        # A lock cannot be pickled.
        values[3]["lock"] = threading.Lock()
        assert sum(value["square"] for value in values) == sum(n * n for n in range(30))
        assert "lock" in values[3]
        size = values._file.bytes
        assert sum(value["n"] for value in values) == 435
        assert values._file.bytes == size, "what was only read is written again"


@pytest.mark.parametrize(
    "items",
    [
        [*range(20)],
        [3, None, 1.5, *range(9)],
        [("b", None), *[("a", at) for at in range(9)]],
        "xyxz",
    ],
    ids=["plain", "with None", "nested", "texts"],
)
@pytest.mark.parametrize("key", [None, lambda value: repr(value)[::-1]], ids=["itself", "key"])
def test_sorting_reduce_receives_disk_values_in_sorted_order(items: Any, key: Any) -> None:
    mixed = random.Random(3).sample([*items, *items], 2 * len(items))
    with folder() as here:
        got = SortingReduce(lambda _, values: values, key)("k", stored(here, mixed))
        assert type(got) is DiskListValues
        assert [*got] == in_order(mixed, key)
        with pytest.raises(TypeError):
            SortingReduce(lambda _, values: values, None)("k", stored(here, [*mixed, 1, "x", {1}]))


def test_values_appended_during_iteration_are_visited(values: Any) -> None:
    read = 0
    for value in values:
        read += 1
        if 0 < value < 100 and value % 10 == 0:
            values.append(1000 + value)
    assert read == 109


def test_disk_values_can_be_read_after_reduce_and_by_several_threads() -> None:
    with folder() as here:
        values = stored(here, range(1000))
        assert not [*here.iterdir()]
        found: list[int] = []
        threads = [
            threading.Thread(target=lambda at: found.append(sum(values[at:])), args=[at])
            for at in range(4)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert sorted(found) == [sum(range(at, 1000)) for at in (3, 2, 1, 0)]


def test_small_slice_is_a_plain_list(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_list, "VALUE_CHUNK_BYTES_MAX", 1000)
    with folder() as here:
        values = stored(here, range(10_000))
        assert type(values[:5]) is list
        assert type(values[:9_000]) is DiskListValues
        assert [*islice(values[::-1], 2)] == [9999, 9998]


def test_memory_error_explains_that_values_cannot_be_changed_in_place(
    values: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(self: Any) -> Any:
        raise MemoryError

    monkeypatch.setattr(DiskValues, "__iter__", full)

    def change_many() -> None:
        for at in range(0, 100, 2):
            values[at] = "new"

    with pytest.raises(MemoryError, match=r"100 values.*cannot be changed in place"):
        change_many()


def test_array_constructor_sees_all_disk_values(values: Any) -> None:
    assert array("q", values).tolist() == [*range(100)]
    values.append(100)
    del values[:2]
    assert array("q", values).tolist() == [*range(2, 101)]
    assert array("q", values[50:]).tolist() == [*range(52, 101)]


def test_c_code_never_sees_incomplete_disk_values(tmp_path) -> None:
    collected = DiskValuesBuilder(ValueFile(tmp_path, bound_bytes=64))
    collected.extend(range(100))
    values = collected.view()
    assert type(values) is DiskValues
    assert isinstance(values, list)
    assert array("q", values).tolist() == values == [*range(100)]
    with pytest.raises(TypeError, match=r"pass it list\(values\)"):
        json.dumps(values, default=str)


def test_iteration_sees_concurrent_changes_like_a_plain_list(tmp_path) -> None:
    def running_sums(numbers):
        for at, number in enumerate(numbers):
            if at + 1 < len(numbers):
                numbers[at + 1] += number
        return [*numbers]

    def without_evens(numbers):
        return [numbers.remove(number) if number % 2 == 0 else number for number in numbers]

    def backwards(numbers):
        return [(number, numbers.pop(0)) for number in reversed(numbers)]

    for loop in running_sums, without_evens, backwards:
        assert loop(stored(tmp_path, range(40))) == loop([*range(40)])


@pytest.mark.parametrize("meanwhile", [list, lambda values: values.sort(key=repr, reverse=True)])
def test_mutation_through_long_lived_reference_persists(tmp_path, meanwhile) -> None:
    values = stored(tmp_path, [{"n": n, "tags": []} for n in range(60)])
    first, tags = values[0], values[1]["tags"]
    meanwhile(values)
    assert sum(value["n"] for value in values) == 1770
    first["n"] = -1
    tags.append("late")
    assert any(value is first for value in values)
    del first, tags
    for _ in range(2):
        assert [value["n"] for value in values if value["n"] < 0 or value["tags"]] in (
            [-1, 1],
            [1, -1],
        )


def test_appended_value_can_be_mutated_after_being_written_to_disk(tmp_path) -> None:
    values = stored(tmp_path, range(10))
    values.extend([total := [], *range(20)])
    total.append(1)
    assert values[10] == [1]


@pytest.mark.long
def test_released_values_and_singletons_do_not_stay_in_memory(tmp_path) -> None:
    values = stored(tmp_path, [{"n": n, "log": logging.getLogger()} for n in range(400)])
    assert max(values, key=lambda value: value["n"])["n"] == 399
    assert len(values._file.cache.flush()) < 20


def test_original_list_raises_after_value_in_sorted_copy_is_mutated(tmp_path) -> None:
    values = stored(tmp_path, [{"n": n} for n in range(60)])
    ranked = values[:]
    ranked.sort(key=lambda value: -value["n"])
    assert [one["n"] + other["n"] for one, other in zip(values, ranked, strict=True)] == [59] * 60
    ranked[0]["wins"] = True
    with pytest.raises(RuntimeError, match="use only one of the lists"):
        list(values)


@pytest.mark.parametrize("on_disk", [False, True])
def test_a_sort_key_that_raises_stop_iteration_drops_no_values(tmp_path, on_disk) -> None:
    words = ["b", "", "a"] * 5
    by_first_letter = SortingReduce(lambda _, values: values, lambda word: next(iter(word)))
    with pytest.raises((StopIteration, RuntimeError)):
        by_first_letter("k", stored(tmp_path, words) if on_disk else words)
