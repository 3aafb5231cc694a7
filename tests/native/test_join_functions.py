"""The join functions of the C extension give the same results as the Python fallback."""

from __future__ import annotations

import pickle
import random
import sys
from collections import defaultdict, namedtuple
from datetime import date
from decimal import Decimal
from operator import itemgetter

import pytest

from map_reduce.execution.inputs import side_inputs
from map_reduce.execution.joins import join_tasks, joins
from map_reduce.execution.joins.merged_rows import MergeRows
from map_reduce.execution.operations import keys
from map_reduce.execution.shuffle.packing import pack_items
from map_reduce.plan import plan
from map_reduce.util.column_names import AnySpellingRow
from map_reduce.util.key_kinds import KeyTraits
from map_reduce.util.native import compiled

pytestmark = pytest.mark.skipif(compiled is None, reason="needs the C extension")

Row = namedtuple("Row", "k n")
PLAIN_KEYS = [0, 1, 1.0, True, -0.0, 1 << 80, "a", "\ud800", b"a", (1, "a"), (), date(2020, 1, 1)]
KEYS = [*PLAIN_KEYS, None, float("nan"), Decimal(1), Row(1, "a"), (1, None), frozenset(), []]
SELECTORS = [0, -2, 2, 1 << 70, "k", ("k",), ("k", "n"), (0, 1), itemgetter(0), None]


def make_items(seed, keys):
    rng = random.Random(seed)
    rows = [Row(rng.choice(keys), rng.randrange(2)) for _ in range(40)]
    return [rng.choice([row, (*row,), [*row], row._asdict(), b"\0\1"]) for row in rows]


def expand(function, items, errors):
    results = []
    for item in items:
        try:
            results += function(item)
        except (TypeError, LookupError) as error:
            errors.append((item, error))
    return results


def store(path, pairs):
    path.write_bytes(pickle.dumps(([key for key, _ in pairs], [item for _, item in pairs])))
    return path


def run_joins(folder, how, seed):
    """Return the results and errors of a broadcast join and of a shuffle join."""
    key = SELECTORS[seed]
    sides = make_items(seed, PLAIN_KEYS if seed % 2 else KEYS), make_items(-seed - 1, KEYS)
    log = []
    groups = defaultdict(list)
    for is_left, items in zip((False, True), sides, strict=True):
        pairs = expand(joins.make_pairs(plan.KeyForJoin(how, is_left, key)), items, log)
        operation = plan.ProbeBroadcast(how, not is_left, key, 1)
        side = join_tasks.BroadcastJoin(operation, key, store(folder / "side", pairs), False)
        log.append(expand(side.start_task(operation)[0], sides[not is_left], log))
        if is_left:
            pairs = [(value, *pack_items([item])) for value, item in pairs]
        hot = {1: joins.HotKey(0, 3, True), "a": joins.HotKey(1, 2, False)}
        route = joins.make_router(plan.RouteForJoin(how, is_left, (1, 2)), hot, 1)
        for cell, value in expand(route, pairs, log):
            groups[cell].append(value)
    samples = dict.fromkeys((1, 2), store(folder / "sample", []))
    shuffled = join_tasks.ShuffledJoin(plan.JoinGroups(how, (1, 2)), "kk", samples)
    join = shuffled.start_task([True, False])
    return ascii([log, groups, [[*join(*group)] for group in groups.items()]])


@pytest.mark.parametrize("how", ["inner", "left", "right", "outer", "semi", "anti"])
@pytest.mark.long
def test_random_joins_equal_the_python_fallback(tmp_path, monkeypatch, how):
    seeds = range(len(SELECTORS))
    results = [run_joins(tmp_path, how, seed) for seed in seeds]
    for module in (joins, join_tasks, side_inputs):
        monkeypatch.setattr(module, "compiled", None)
    assert results == [run_joins(tmp_path, how, seed) for seed in seeds]


@pytest.mark.parametrize("key", SELECTORS)
def test_keyer_equals_the_python_fallback(monkeypatch, key):
    def pair_all():
        keyer = keys.make_keyer(key, lambda value: ("converted", value))
        errors = []
        pairs = expand(lambda item: [keyer(item)], [*make_items(1, KEYS), *KEYS], errors)
        # Unlike equality, a pickle shows the types, and which keys are copies.
        return pickle.dumps(pairs), ascii(errors)

    results = pair_all()
    monkeypatch.setattr(keys, "compiled", None)
    assert results == pair_all()


def make_side(rng):
    names = ["k", "K", "j", "n", "n_right", "n_right_right", "k_right", 0]
    row = {name: rng.random() for name in rng.sample(names, rng.randrange(4))}
    if rng.random() < 0.7:
        row["k"] = rng.random()
    return rng.choice([*[row] * 12, AnySpellingRow(row), None, (1, 2)])


def merge_or_fail(merge, pair):
    try:
        return merge(pair)
    except TypeError as error:
        return error


@pytest.mark.parametrize("shared", [(), ("k",), ("k", "j"), (0,)])
def test_random_merges_equal_the_python_fallback(shared):
    rng = random.Random(0)
    merge = MergeRows(shared)
    for _ in range(5000):
        blanks = tuple(dict.fromkeys("knj"[: rng.randrange(4)]) for _ in range(2))
        pair = (make_side(rng), make_side(rng), blanks)[: rng.choice([2, 3])]
        before = repr(pair)
        assert repr(merge_or_fail(merge.direct, pair)) == repr(merge_or_fail(merge, pair))
        assert repr(pair) == before


@pytest.mark.parametrize("key", [(0, 1), 0])
def test_omitted_ints_change_no_traits(key):
    rng = random.Random(1)
    for _ in range(300):
        cells = [1, 2, 3, 1 << 80, rng.choice([True, 1.0, "1", "", (1, 2), Decimal("0.1")])]
        items = [(rng.choice(cells), rng.choice(cells)) for _ in range(5)]
        seen = []
        all_keys = [*map(joins.join_key_function(key, seen, omits_ints=True), items)]
        recorded, expected = KeyTraits(key), KeyTraits(key)
        recorded.add(seen)
        expected.add(all_keys)
        assert recorded.columns == expected.columns


def test_ints_are_omitted_only_before_the_first_other_key():
    seen = []
    [*map(joins.join_key_function(None, seen, omits_ints=True), [1, 2, 3, "4", 5, 6])]
    assert seen == [1, "4", 5, 6]


def test_functions_release_their_references():
    key = Decimal(1)
    item = (key, "value")

    def use_all():
        get_key = joins.join_key_function(0, [])
        table = {}, {}
        compiled.index_items(*table, [key] * 3, [item] * 3)
        for selector in (None, 0, (0, 1)):
            keyer = keys.make_keyer(selector, len)
            [*map(keyer, [item, item, (key, item)])]
        compiled.make_join_pairs(get_key, True, True)(item)
        compiled.make_join_filter(get_key, table[0], True, None)(item)
        compiled.make_join_probe(get_key, *table, True, True, (item,))(item)
        compiled.make_join_router(0, {}, None)((key, item))
        for right in ({"k": key, "n": item}, {"k": key, "n": item, "n_right": item}):
            MergeRows(("k",)).direct(({"k": key, "n": item}, right))
        join = compiled.make_group_joiner(True, True, False, None, None)
        assert join([(0, item, False), (1, item, False)]) == [(item, item)]

    before = sys.getrefcount(key), sys.getrefcount(item)
    use_all()
    assert before == (sys.getrefcount(key), sys.getrefcount(item))


@pytest.mark.parametrize("settings", [(), (0, [], None), ("0", {}, None)])
def test_invalid_settings_are_rejected(settings):
    with pytest.raises(TypeError):
        compiled.make_join_router(*settings)
