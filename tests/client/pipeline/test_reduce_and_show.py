"""``reduce`` folds the items in their order, and ``show`` prints the first ones."""

import copy
import functools
import operator
import warnings
import weakref
from array import array
from collections import Counter, defaultdict, deque
from dataclasses import dataclass
from decimal import Decimal
from xml.etree import ElementTree

import pytest

from map_reduce import Options, reducers
from map_reduce.client.pipeline import show
from map_reduce.errors import FunctionError, InputError, JobError, MapReduceWarning
from map_reduce.execution.pipeline import folding
from map_reduce.execution.pipeline.folding import fold


@pytest.mark.long
@pytest.mark.parametrize("options", [Options(), Options(seed=1), Options(cache=True)])
def test_reduce_keeps_the_order_and_uses_initial_once(read, options):
    initial = ["first"]
    lists = read(range(2000), options=options).map(lambda n: [n])
    assert lists.reduce(operator.iadd, initial=initial) == ["first", *range(2000)]
    assert initial == ["first"]


class Tally:
    def __init__(self, total):
        self.total = total

    def __iadd__(self, other):
        self.total += other.total
        return self


TALLIES = [Tally(1), Tally(10), Tally(100)]
LOW, HIGH = Tally(0), Tally(0)
NOTHING = object()


@pytest.mark.parametrize("initial", [(), (Counter(),)])
def test_reduce_that_adds_in_place_does_not_change_shared_items(read, initial):
    shared = [Counter(a=1), Counter(b=1)]
    counts = read(range(40)).map(lambda number: shared[number % 2])
    assert counts.reduce(operator.iadd, *initial) == {"a": 20, "b": 20}
    assert shared == [{"a": 1}, {"b": 1}]


@pytest.mark.long
@pytest.mark.workers
def test_reduce_that_adds_in_place_does_not_change_global_instances(read):
    tallies = read(range(3000)).map(lambda number: TALLIES[number % 3])
    assert tallies.reduce(operator.iadd).total == 111_000


@pytest.mark.long
@pytest.mark.workers
def test_reduce_keeps_the_identity_of_markers(read):
    ranks = {LOW: 0, HIGH: 1}
    levels = read(range(3000)).map(lambda number: HIGH if number == 0 else LOW)
    assert levels.reduce(lambda first, second: max(first, second, key=ranks.__getitem__)) is HIGH


class Node:
    def __init__(self, name, parent=None, **values):
        vars(self).update(values, name=name, parent=parent)


def test_reduce_keeps_the_identity_of_linked_objects(read):
    tree = {}
    for number in range(15):
        tree[number] = Node(number, tree.get((number - 1) // 2))

    def find_common_ancestor(first, second):
        line = []
        while first is not None:
            line.append(first)
            first = first.parent
        while second not in line:
            second = second.parent
        return second

    assert read([7, 8, 9]).map(tree.get).reduce(find_common_ancestor).name == 1


@pytest.mark.parametrize("padding", [0, 5000])
@pytest.mark.parametrize(
    "value", [1, [1], Counter(a=1), deque([1]), array("i", [1]), "array"], ids=repr
)
def test_fold_does_not_change_shared_linked_objects(value, padding):
    value = pytest.importorskip("numpy").ones(2) if value == "array" else value
    shared = Node("leaf", {"value": copy.copy(value)}, padding=[0] * padding)

    def add(first, second):
        first.parent["value"] += second.parent["value"]
        return first

    total = fold(add, (), "key", [shared] * 5)
    assert repr(total.parent["value"]) == repr(functools.reduce(operator.add, [value] * 5))
    assert repr(shared.parent["value"]) == repr(value)


@pytest.mark.parametrize("is_first_shared", [False, True])
def test_fold_in_place_keeps_the_identity_of_unchanged_objects(is_first_shared):
    levels = [Node("info"), Node("error"), NOTHING]

    def merge(first, second):
        first.counts.update(second.counts)
        return first

    items = [Node("tally", counts=Counter([levels[number % 3]])) for number in range(30)]
    shared = items[:is_first_shared]
    assert fold(merge, (), "key", items).counts == dict.fromkeys(levels, 10)
    assert [item.counts for item in shared] == [{levels[0]: 1}] * is_first_shared


def test_fold_restores_shared_objects_that_change_at_different_times():
    def add(first, second):
        first[second]["calls"] += 1
        return first

    early, late = Counter(calls=0), Counter(calls=0)
    total = fold(add, (), "key", [[early, late], 0, 0, 1, 1, 1])
    assert [counts["calls"] for counts in (*total, early, late)] == [2, 3, 0, 0]


def test_fold_warns_if_it_changes_a_shared_object_that_it_cannot_copy():
    def add(first, second):
        first[0] += second[0]
        return first

    shared = Tally(1)
    with pytest.warns(MapReduceWarning, match="type Tally that several items share"):
        fold(add, (), "key", [[shared], [shared], [shared]])
    assert fold(add, (), "key", [[Tally(1)], [shared], [Tally(1)]])[0].total == 2 + shared.total


class WithMethod(Tally):
    def __init__(self):
        super().__init__(0)
        self.handlers = [self.count]

    def count(self):
        self.total += 1


class WithClosure:
    def __init__(self):
        calls = self.calls = []
        self.count = lambda: calls.append(1)


class WithFinalizer(Tally):
    def __init__(self):
        super().__init__(0)
        self.parts = [1]

    def __del__(self):
        self.parts.clear()


class Words(Counter):
    documents = 0


class WithProperty(Tally):
    @property
    def total(self):
        return vars(self)["total"]

    @total.setter
    def total(self, value):
        vars(self)["total"] = value


class Wrapper:
    def __init__(self):
        self.counts = defaultdict(int, calls=0)

    def __getattr__(self, name):
        return vars(self)["counts"][name]


def with_object_array():
    cells = pytest.importorskip("numpy").empty(1, object)
    cells[0] = [0]
    return [cells[0], cells]


def with_weak_reference():
    node = Node("", total=0)
    node.itself = weakref.ref(node)
    return node


def with_records(count):
    records = [{"calls": 0} for _ in range(count)]
    return {"by_id": dict(enumerate(records)), "first": records[0]}


def with_view():
    values = pytest.importorskip("numpy").zeros(4)
    return [values, values[:2]]


def increment(owner, name):
    setattr(owner, name, getattr(owner, name) + 1)


@pytest.mark.parametrize(
    ("make", "change", "describe"),
    [
        (WithMethod, lambda item: item.handlers[0](), lambda item: item.total),
        (WithClosure, lambda item: item.count(), lambda item: item.calls),
        (WithFinalizer, lambda item: increment(item, "total"), lambda item: [*item.parts]),
        (Words, lambda item: increment(item, "documents"), lambda item: item.documents),
        (
            with_weak_reference,
            lambda item: increment(item.itself(), "total"),
            lambda item: item.total,
        ),
        (lambda: WithProperty(0), lambda item: increment(item, "total"), lambda item: item.total),
        (Wrapper, lambda item: item.counts.update(calls=item.calls + 1), lambda item: item.counts),
        (with_object_array, lambda item: item[0].append(1), lambda item: item[1][0]),
        (with_view, lambda item: item[0].__iadd__(1), lambda item: item[1].tolist()),
        *(
            (
                functools.partial(with_records, count),
                lambda item: item["by_id"][0].update(calls=item["by_id"][0]["calls"] + 1),
                lambda item: item["first"],
            )
            for count in (10, 9000, 20_000)
        ),
    ],
)
def test_fold_keeps_the_references_within_an_item_that_shares_nothing(make, change, describe):
    def merge(first, second):
        change(first)
        return first

    expected = describe(functools.reduce(merge, [make(), 1, 2, 3]))
    items = [make(), 1, 2, 3]
    total = fold(merge, (), "key", items)
    items.clear()
    assert describe(total) == expected


def test_fold_keeps_the_identity_of_a_marker_that_fills_a_memo():
    unit = Node("kg", factors={})

    def add(first, second):
        assert first.unit is second.unit
        first.value += second.value * first.unit.factors.setdefault("kg", 1)
        return first

    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert fold(add, (), "key", [Length(1, unit) for _ in range(4)]).value == 4


@pytest.mark.parametrize(
    ("make", "use"),
    [(lambda: defaultdict(int, a=1), operator.itemgetter("b")), (lambda: [2, 1], list.sort)],
)
def test_fold_does_not_undo_a_harmless_change_of_a_table_that_all_items_share(make, use):
    def add(first, second):
        assert first["table"] is second["table"]
        use(first["table"])
        return {"table": first["table"], "rows": first["rows"] + second["rows"]}

    table = make()
    assert fold(add, (), "key", [{"table": table, "rows": 1} for _ in range(4)])["rows"] == 4


def test_fold_accepts_a_function_that_resizes_an_array():
    np = pytest.importorskip("numpy")

    def add(total, counts):
        total.resize(len(counts), refcheck=False)
        total += counts
        return total

    assert fold(add, (), "key", [np.ones(2), np.ones(3)]).tolist() == [2, 2, 1]


def test_fold_does_not_undo_a_lazy_load():
    rates = {}
    load = functools.cache(lambda: rates.update(euro=2))

    def add(first, second):
        load()
        first["total"] += second["total"] * second["rates"]["euro"]
        return first

    items = [{"total": 1, "rates": rates} for _ in range(4)]
    assert fold(add, (), "key", items)["total"] == 7


def test_fold_does_not_undo_a_lazy_load_that_replaces_none():
    config = {"path": "rates.json", "rate": None}
    loads = []

    def weigh(row):
        if row["config"]["rate"] is None:
            loads.append(row)
            row["config"]["rate"] = 2
        return row["size"] * row["config"]["rate"]

    rows = [{"config": config, "size": 6 - number} for number in range(6)]
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        largest = fold(lambda first, second: max(first, second, key=weigh), (), "key", rows)
    assert (largest["size"], len(loads)) == (6, 1)


def test_fold_does_not_add_keys_to_an_item_that_is_repeated():
    clean = Counter()
    assert fold(operator.iadd, (), "key", [clean, clean, Counter(late=1)] * 2) == {"late": 2}
    assert not clean


def add_counts(first, second):
    for key, count in [*second[0].items()]:
        if count is not None:
            first[0][key] = (first[0].get(key) or 0) + count
    return first


@pytest.mark.parametrize("counts", [{}, {"invalid": 0}, {"late": None}])
def test_fold_warns_if_it_adds_to_a_new_value_of_a_shared_dict(counts):
    clean = dict(counts)
    with pytest.warns(MapReduceWarning, match="type dict that several items share"):
        fold(add_counts, (), "key", [[clean], [clean], [{"late": 1}]] * 2)


def test_fold_does_not_replace_none_in_a_shared_default():
    missing = {"total": None}
    items = [[missing], [{"total": 5}], [missing], [{"total": 7}], [missing]]
    assert fold(add_counts, (), "key", items) == [{"total": 12}]


def test_fold_does_not_undo_a_sort_of_an_item_that_is_repeated():
    def check_columns(first, second):
        first.sort()
        assert first == second
        return first

    assert fold(check_columns, (), "key", [["b", "a"]] * 4) == ["a", "b"]


@dataclass(frozen=True)
class Unit:
    name: str


@dataclass
class Length:
    value: int
    unit: object


@pytest.mark.parametrize("unit", [Unit("m"), Length(1, None), {"name": "m"}], ids=repr)
def test_fold_keeps_the_identity_of_an_unchanged_object_that_has_equality(unit):
    def add(first, second):
        assert first.unit is second.unit
        first.value += second.value
        return first

    length = Length(1, unit)
    assert (fold(add, (), "key", [length] * 4).value, length.value) == (4, 1)


def test_fold_does_not_change_a_shared_series():
    ones = pytest.importorskip("pandas").Series([1, 1])
    assert fold(operator.iadd, (), "key", [ones] * 4).tolist() == [4, 4]
    assert ones.tolist() == [1, 1]


class Label:
    def __init__(self, name):
        self.name = name
        self.synonyms = defaultdict(list)

    @functools.cached_property
    def title(self):
        return self.name.title()


@pytest.mark.parametrize("make_key", [Label, ElementTree.Element, lambda _: float("nan")])
@pytest.mark.parametrize("make_item", [lambda counts: [counts], lambda counts: [counts, Node("")]])
def test_fold_keeps_the_identity_of_keys(make_key, make_item):
    keys = [make_key("a"), make_key("b")]

    def merge(first, second):
        for key in first[0]:
            if type(key) is Label:
                assert not key.synonyms[len(key.synonyms)]
        first[0].update(second[0])
        return first

    items = [make_item(Counter([keys[number % 2]])) for number in range(10)]
    assert fold(merge, (), "key", items)[0] == dict.fromkeys(keys, 5)


def test_fold_keeps_the_identity_of_an_object_that_caches_a_property():
    def choose(first, second):
        return first if first.title.startswith("A") else second

    best = Label("a")
    assert fold(choose, (), "key", [best, Label("b")]) is best


@pytest.mark.parametrize("wrap", [lambda table: table, lambda table: Node("", table=table)])
def test_fold_does_not_copy_a_large_table_in_its_item(wrap):
    lookup = wrap(dict.fromkeys(range(20_000), 0))

    def add(first, second):
        first["count"] += second.get("count")
        return first

    item = {"count": 1, "lookup": lookup}
    total = fold(add, (), "key", [item] * 3)
    assert (total["count"], item["count"]) == (3, 1)
    assert total["lookup"] is lookup


def test_fold_keeps_its_total_if_deepcopy_returns_the_original():
    class Model(Tally):
        def __deepcopy__(self, memo):
            return self

    first = Model(1)
    assert fold(operator.iadd, (), "key", [first, Model(2), Model(3)]).total == 6


def test_reduce_keeps_the_identity_of_a_sentinel_as_initial(read):
    def first(total, number):
        return number if total is NOTHING else total

    assert read([3, 4]).reduce(first, initial=NOTHING) == 3
    assert read([]).reduce(first, initial=NOTHING) is NOTHING


def test_fold_passes_the_original_items_to_a_function_that_cannot_modify_them():
    blank = {"total": -1}

    def add(first, second):
        return second if first is blank else {"total": first["total"] + second["total"]}

    assert folding.fold(add, (), folding.KEY, [blank, {"total": 1}, {"total": 2}]) == {"total": 3}


def test_fold_passes_on_items_that_cannot_be_copied():
    def count(total, item):
        total["count"] += len([*total.pop("letters")])
        return total

    first = {"count": 1, "letters": (letter for letter in "ab")}
    assert folding.fold(count, (), folding.KEY, [first, None]) == {"count": 3}


def test_reduce_folds_within_tasks_before_shuffle(read, monkeypatch):
    started = []
    numbers = read(range(20_000))
    monkeypatch.setattr(numbers._runner, "_on_start", started.append)
    assert numbers.reduce(max) == 19_999
    assert started[0]._monitor.status().figures.shuffled_bytes < 10_000


def test_reduce_of_empty_input_returns_initial_or_raises(read):
    assert read([]).reduce(operator.add, initial=None) is None
    with pytest.raises(InputError, match=r"no items.*initial=0"):
        read([]).reduce(operator.add)


def test_reduce_error_names_its_step(read):
    with pytest.raises(TypeError, match=r"reduce\(add\) at test_reduce_and_show") as caught:
        read([1, "a"]).reduce(operator.add)
    assert "lambda key, values" not in str(caught.value)


def test_a_failure_of_reduce_is_not_skipped(read):
    numbers = read([1], options=Options(on_bad_record="skip:5"))
    with pytest.raises(JobError, match="TypeError"), pytest.warns(MapReduceWarning):
        numbers.reduce(operator.add, initial="a")
    mixed = read([*range(3000), "a", *range(3000)], options=Options(on_bad_record="skip:5"))
    with pytest.raises(JobError, match="TypeError"), pytest.warns(MapReduceWarning):
        mixed.reduce(operator.add)


@pytest.mark.parametrize(
    ("function", "advice"),
    [
        (reducers.mean, r"aggregate\(total=\(lambda item: item, reducers.mean\)\)"),
        (sum, r"reduce_by_key\(reducers.sum\)"),
        (lambda word, values: 0, "belongs in reduce_by_key"),
        (lambda items: 0, r"takes \(items\)"),
    ],
)
def test_reduce_rejects_unsuitable_function_with_hint(read, function, advice):
    with pytest.raises(FunctionError, match=advice):
        read([1]).reduce(function)


def test_show_aligns_the_cells(read, capsys):
    rows = [
        {"city": "東京", "zip": "7", "amount": Decimal("10.50")},
        {"city": "a\n\x1b", "zip": "0150", "amount": None},
        {"city": "", "zip": "1", "amount": 3, "note": "x" * 100},
        {"hidden": 1},
    ]
    read(rows).show(3)
    assert capsys.readouterr().out.splitlines() == [
        "city     zip   amount  note",
        "東京     7      10.50  None",
        r"a\n\x1b  0150    None  None",
        "         1          3  " + "x" * 59 + "…",
        "… and more",
    ]


@pytest.mark.parametrize(
    ("items", "count", "text"),
    [
        ([], 10, "no rows\n"),
        ([("a", 1)], 1, "key  value\na        1\n"),
        ([("a", 1)], 0, "key  value\n… and more\n"),
        ([({"id": 1}, {"id": 2})], 1, "id  id_right\n 1         2\n"),
    ],
)
def test_show_prints_same_columns_as_saved_files(capsys, items, count, text):
    show.show_items(items, count)
    assert capsys.readouterr().out == text


def test_show_in_notebook_displays_escaped_html_table(monkeypatch, capsys):
    shown = []
    monkeypatch.setattr(show, "get_notebook_display", lambda: lambda d, raw: shown.append(d))
    show.show_items([{"<a>": "<b>"}, {}], 1)
    assert shown[0]["text/html"] == (
        "<table><tr><th>&lt;a&gt;</th></tr><tr><td>&lt;b&gt;</td></tr></table><div>… and more</div>"
    )
    assert not capsys.readouterr().out
