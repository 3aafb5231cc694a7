"""The order in which a full cache evicts entries, and the units that a ring evicts."""

import random

import pytest

from map_reduce.cache.eviction_order import IN_USE_S, EvictionOrder
from map_reduce.cache.ring_eviction import list_ring_eviction_units
from map_reduce.messages import BlockRef, CacheGroup, names
from map_reduce.messages.cache import derive_key
from map_reduce.messages.entry_names import LAST_RUN_NOTE, ResultFileName

NOW_S = 10_000.0
A, B, C = (names.cache_group(bytes([number]) * 32) for number in range(3))


def sort(*units, used_bytes=1000):
    order = EvictionOrder()
    for unit in units:
        order.add(*unit)
    return [target for target, _, _ in order.sort(NOW_S, used_bytes)]


def test_units_are_sorted_by_last_use_and_then_by_age():
    rng = random.Random(0)
    units = [
        ((used_at_s, age), rng.choice(["answers", "other"]), used_at_s, rng.randrange(99), age)
        for used_at_s in range(5)
        for age in range(5)
    ]
    assert sort(*rng.sample(units, len(units))) == [unit[0] for unit in units]


def test_call_results_outlast_newer_entries_only_while_in_use():
    assert sort(
        ("new", "other", NOW_S, 1),
        ("in use", "answers", NOW_S - IN_USE_S + 1, 1),
        ("expired", "answers", NOW_S - IN_USE_S, 1),
        ("recent", "answers", NOW_S - 1, 1),
    ) == ["expired", "new", "in use", "recent"]


@pytest.mark.parametrize(
    ("used_bytes", "expected"), [(499, "123r"), (500, "12r3"), (999, "12r3"), (1000, "1r23")]
)
def test_newest_notes_are_protected_up_to_a_tenth_of_the_cache(used_bytes, expected):
    notes = [(str(number), "note", number, 50) for number in (2, 3, 1)]
    assert "".join(sort(("r", "answers", NOW_S, 1), *notes, used_bytes=used_bytes)) == expected


def test_notes_are_not_protected_without_call_results():
    assert sort(("output", "other", 2, 1), ("note", "note", 1, 1)) == ["note", "output"]


def group(id, used_at_s, result_files=0):
    return CacheGroup(id, "job", 1, 40, used_at_s, result_files)


def entry(id, name, key="key"):
    block = names.cache_entry(id, derive_key(key), name, 1)
    return BlockRef(block, 7, b""), names.parse_cache_entry(block)


def result_file(id, age, key="key"):
    return entry(id, str(ResultFileName(age, 1, 1, "0" * 16)), key)


def ring_units(groups, entries=(), elsewhere=()):
    return [*list_ring_eviction_units(groups, entries, elsewhere, NOW_S).sort(NOW_S, 1000)]


def test_last_use_of_group_is_the_latest_on_any_node():
    for own, *others in [(9, 1, 2), (1, 9, 2), (1, 2, 9)]:
        elsewhere = [group(C, 1), *(group(A, used_at_s) for used_at_s in others)]
        units = ring_units([group(A, own), group(B, 5)], elsewhere=elsewhere)
        assert units == [(B, "other", 40), (A, "other", 40)]


def test_group_with_only_a_label_counts_as_just_used():
    assert [unit[0] for unit in ring_units([group(A, 0), group(B, NOW_S - 1)])] == [B, A]


def test_result_files_are_evicted_by_last_use_of_their_key_and_then_by_age():
    files = [result_file(C, 9, "other"), result_file(A, 1), result_file(B, 2), result_file(A, 3)]
    groups = [group(A, 8, 2), group(B, 1, 1), group(C, 5, 1)]
    for entries in (files, files[::-1], [files[at] for at in (0, 3, 1, 2)]):
        assert ring_units(groups, entries) == [(ref.name, "answers", 7) for ref, _ in files]


def test_group_with_call_results_on_another_node_is_evicted_entry_by_entry():
    output = entry(A, "0-end.1")
    units = ring_units([group(A, 1), group(B, 2)], [output], [group(A, 3, result_files=1)])
    assert units == [(B, "other", 40), (output[0].name, "other", 7)]


def test_group_is_a_note_only_if_all_its_entries_are_notes():
    entries = [entry(A, LAST_RUN_NOTE), entry(B, "0-end.1"), entry(B, LAST_RUN_NOTE)]
    assert ring_units([group(A, 1), group(B, 2)], entries) == [(A, "note", 40), (B, "other", 40)]
