"""Results, item counts and failures of fused steps."""

import sys
from itertools import count, pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from shuffle_fakes import collected_warnings, probe_for

from map_reduce.counters import origin
from map_reduce.errors import UserCodeError
from map_reduce.execution.current_step import find_running_label
from map_reduce.execution.joins.key_checks import ProbedKeys
from map_reduce.execution.operations import chunk_size, fusion, lazy_rows, result_reader
from map_reduce.execution.operations.record_steps import ItemSkipper
from map_reduce.execution.pipeline.batch_boundaries import rebatch_by_content
from map_reduce.execution.pipeline.empty_results import check_batch_results, returns_only_none
from map_reduce.execution.pipeline.frame_functions import OnFrames
from map_reduce.execution.step_failures import StepFailure
from map_reduce.fingerprints.fingerprint import fingerprint_items
from map_reduce.plan import plan
from map_reduce.plan.labels import StepLabel
from map_reduce.util.key_kinds import KeyTraits

ONE, TWO, THREE = (StepLabel(number, f"step {number}") for number in (1, 2, 13))
END = fusion.AS_PAIRS
STEPS = (fusion.transform, fusion.select, fusion.expand)


def counts_of(chain):
    return [one.items_out for one in chain.counts]


def new_key_checker():
    return ProbedKeys("n", KeyTraits("n"), (), is_left=True, is_whole_table=True)


def test_steps_count_their_results_over_several_streams():
    for form in (list, tuple, iter):
        chain = fusion.transform(str, THREE, END._replace(end=lambda: ["end"]))
        chain = fusion.select(lambda n: n % 2, TWO, chain)
        chain = fusion.expand(lambda n, form=form: form(range(n)), ONE, chain)
        assert [*chain.one(4), *chain.many([0, 16, 40]), *chain.end()] == [
            *(str(n) for stop in (4, 16, 40) for n in range(1, stop, 2)),
            "end",
        ]
        assert counts_of(chain) == [60, 30, 30]
        assert chain.counts[0].generator_s is None
        assert all(one.has_moved for one in chain.counts)


def test_failure_names_the_step_and_its_item():
    cases = [(step, sys.exit) for step in STEPS] + [(fusion.expand, lambda n: map(sys.exit, [n]))]
    for step, function in cases:
        chain = fusion.transform(abs, ONE, step(function, TWO, step(list, THREE, END)))
        with pytest.raises(StepFailure) as caught:
            list(chain.one(-5))
        assert (caught.value.label, caught.value.item, caught.value.error.code) == (TWO, 5, 5)


def test_running_step_is_visible_on_the_stack():
    labels = []

    def look(item):
        labels.append(find_running_label([sys._getframe(), sys._getframe(1)]))
        return []

    for step in STEPS:
        list(step(look, THREE, END).one(0))
    look(0)
    assert labels == [13, 13, 13, None]


def test_items_that_a_generator_still_changes_are_held_back():
    def generate(_):
        for number in range(300):
            made.append(number)
            item = [number]
            yield item
            item.append("late")

    made = []
    results = map(tuple, fusion.expand(generate, ONE, END).one(0))
    assert next(results) == (0, "late")
    assert len(made) < 300
    assert [*results] == [(number, "late") for number in range(1, 300)]


@pytest.mark.parametrize("sizes", [[40], [3] * 20], ids=["long generator", "short generators"])
def test_large_results_of_later_steps_do_not_accumulate(sizes):
    def render(page):
        rendered.append(page)
        return bytes(chunk_size.LIST_BYTES_MAX)

    rendered = []
    pages = fusion.transform(render, TWO, END)
    results = fusion.expand(lambda size: ([n] for n in range(size)), ONE, pages).many(sizes)
    assert max(len(rendered) - taken for taken, _ in enumerate(results)) == 1


def test_chunk_length_is_limited_by_growth_time_and_size(monkeypatch):
    monkeypatch.setattr(chunk_size, "time", SimpleNamespace(perf_counter=float))
    large = ({"cell": bytes(chunk_size.LIST_BYTES_MAX // 4)},)
    cases = [
        ([0] * 10, 0, 80),
        ([0] * 999, 0, chunk_size.ITEMS_AT_A_TIME),
        ([0] * 10, 0.018, 5),
        ([0], 9, 2),
        ([0, large], 0, 3),
    ]
    for items, spent_s, length in cases:
        assert chunk_size.choose_length(items, -spent_s) == length


def test_single_results_are_rejected_with_a_hint():
    class Broken:
        def __iter__(self):
            raise TypeError("own error")

    cases = [
        ("a", "characters"),
        (b"a", "characters"),
        (bytearray(), "characters"),
        ({}, "its keys"),
        (SimpleNamespace(columns=[]), "its columns.*not lazy"),
        (None, "instead of a list"),
        (Broken(), "own error"),
    ]
    for results, message in cases:
        with pytest.raises(TypeError, match=message):
            result_reader.iterate_results(results)


def test_batches_span_streams_and_flush_in_step_order():
    chain = fusion.prepend_fixed_batch_step(plan.keep_batch, 2, TWO, END)
    chain = fusion.prepend_fixed_batch_step(lambda batch: ["".join(batch)], 3, ONE, chain)
    assert [*chain.many("ab"), *chain.many("cdefg")] == [["abc", "def"]]
    assert ([*chain.end()], [*chain.end()]) == ([["g"]], [])
    assert (counts_of(chain), chain.batcher.size) == ([3, 2], 3)


def test_batch_results_have_no_origin():
    def generate(batch):
        yield from range(*batch)
        with pytest.raises(UserCodeError, match="before any map_batches"):
            origin()

    chain = fusion.prepend_fixed_batch_step(generate, 1, ONE, END)
    assert [*chain.many([16, 200])] == [*range(16), *range(200)]


def test_content_defined_batch_ends_at_the_lowest_digest():
    items = [*range(40)]
    digests = [fingerprint_items([item], with_code=False).digest for item in items]
    for size, shortest in [(1, 1), (4, 2), (5, 3)]:
        ends = [0]
        while (start := ends[-1]) + size <= 40:
            ends.append(1 + digests.index(min(digests[start + shortest - 1 : start + size])))
        chain = rebatch_by_content(size, ONE, END)
        assert [*chain.many([items[:7], items[7:]])] == [items[a:b] for a, b in pairwise(ends)]
        assert [item for batch in chain.end() for item in batch] == items[ends[-1] :]
    assert [*rebatch_by_content(4, ONE, END).one([0] * 8)] == [[0] * 4] * 2


class LazyRows:
    """An implementation of ``native_columns.RowIterator`` that counts its complete rows."""

    def __init__(self, numbers):
        self._columns = ("n", numbers), ("text", [*map(str, numbers)])
        self._length = len(numbers)
        self._at = -1
        self.decoded = 0
        self.narrow(self._columns)

    def __length_hint__(self):
        return self._length - self._at - 1

    def __iter__(self):
        return self

    def __next__(self):
        while self.__length_hint__():
            self._at += 1
            if self._shown != self._columns:
                return {name: cells[self._at] for name, cells in self._shown}
            if row := self.kept_row():
                return row
        raise StopIteration

    def columns(self):
        return self._columns

    def narrow(self, columns):
        self._shown = columns
        self._is_kept = lambda: True

    def match(self, key, table, keeps_matches):
        self._is_kept = lambda: (key[0][1][self._at] in table) is keeps_matches

    def whole_row(self):
        self.decoded += 1
        return {name: cells[self._at] for name, cells in self._columns}

    def kept_row(self):
        return self.whole_row() if self._is_kept() else None


@pytest.fixture
def lazy(monkeypatch):
    for module in (lazy_rows, fusion):
        monkeypatch.setattr(module, "LAZY_ROW_TYPES", (LazyRows, lazy_rows._WatchedRows))
    return LazyRows


def test_failed_filter_reports_the_whole_lazy_row(lazy):
    with pytest.raises(StepFailure) as caught:
        list(fusion.select(lambda row: 1 / row["n"], ONE, END).many(lazy([1, 0])))
    assert caught.value.item == {"n": 0, "text": "0"}


def test_rows_are_narrowed_while_the_filter_drops_half(lazy):
    chain = fusion.select(lambda row: row["n"] > 0, ONE, END)
    for numbers, decoded in [([0, 1], 1), ([0, 1, 2], 2), ([0, 0, 1], 3), ([0, 1], 1)]:
        rows = lazy(numbers)
        assert [*chain.many(rows)] == [{"n": n, "text": str(n)} for n in numbers if n]
        assert rows.decoded == decoded
    for function in (lambda row: len(row), lambda row: row["n"] or row["text"]):
        assert not lazy_rows.RowNarrower(function).narrow(lazy([1]), 0)


def test_narrowing_of_shared_rows_is_undone(lazy):
    rows = lazy([1, 2, 3])
    watched = lazy_rows.keep_lazy(rows, map(list, rows))
    narrower = lazy_rows.RowNarrower(lambda row: row["n"])
    lazy_rows.skip_by_key(watched, ("n", "absent"), {}, True, bool)
    for passed, names in [(0, ["n"]), (1, ["n"]), (9, ["n", "text"])]:
        assert narrower.narrow(watched, passed) is (names == ["n"])
        assert next(iter(watched)) == names


def test_lazy_rows_give_the_same_join_results_and_counts(lazy):
    def run(lookup, filters, *streams):
        chain = fusion.probe(probe_for(lookup), lookup, THREE, END)
        if filters:
            chain = fusion.select(
                lambda row: row["n"] > 0, ONE, fusion.drop_columns(dict, TWO, chain)
            )
        return [item for rows in streams for item in chain.many(rows)], counts_of(chain)

    for keeps, unmatched, decoded in [
        (True, False, 1),
        (False, True, 3),
        (None, False, 1),
        (None, True, 4),
    ]:
        lookup = fusion.Lookup(("n",), {2: "x"}, keeps, unmatched, new_key_checker())
        plain = [*lazy([1, 2, 3, 4])]
        for filters in (False, True):
            streams = [lazy([1, 2, 3, 4]) for _ in range(2)]
            assert run(lookup, filters, *streams) == run(lookup, filters, plain, plain)
            assert streams[0].decoded == decoded
            assert decoded > 1 or streams[1].decoded == 1


def test_bad_item_after_an_expanding_step_is_skipped_with_its_counters():
    def invert(number):
        skipper.counters[number] = skipper.counters.get(number, 0) + 1
        return 6 // number

    chain = fusion.expand(list, TWO, fusion.transform(invert, THREE, END))
    skipper = ItemSkipper(chain.counts, [TWO.number])
    skipper.skip = Mock(return_value=True)
    assert [*chain.many([[1] * 40, [2, 0, 2], [3]])] == [6] * 40 + [3, 3, 2]
    assert (skipper.counters, counts_of(chain)) == ({1: 40, 2: 2, 3: 1}, [44, 43])
    with pytest.raises(StepFailure, match="not iterable"):
        list(chain.one(5))
    skipper.skip.return_value = False
    with pytest.raises(StepFailure, match="step 13"):
        list(chain.one([0]))


class Sink:
    def __call__(self, batch):
        batch.clear()


def test_bytecode_shows_whether_a_function_only_returns_none():
    def write(batch):
        return Sink.__call__(None, batch)

    def recurse(batch):
        return recurse(batch)

    def sometimes(batch):
        if batch:
            return write(batch)
        return list(batch)

    writers = [
        write,
        lambda batch: write(batch),
        Sink(),
        Sink().__call__,
        OnFrames(write, "arrow"),
    ]
    assert all(map(returns_only_none, writers))
    assert not any(map(returns_only_none, [recurse, sometimes, print, lambda batch: batch]))


def test_none_from_a_writing_batch_function_warns_unless_only_counted():
    writing = plan.MapBatches(Sink(), 2, label=ONE)
    other = plan.MapItems(str, label=TWO)
    cases = [
        ((other, writing), plan.CountItems(), 0),
        ((writing, other), plan.CountItems(), 1),
        ((writing,), plan.StoreItems(), 1),
    ]
    for operations, output, warnings in cases:
        stage = plan.PlannedStage("", (plan.Feed(None, operations),), output)
        with collected_warnings() as texts:
            assert check_batch_results(Sink(), writing, [stage])([1]) == []
        assert len(texts) == warnings
    assert check_batch_results(list, writing, [])([1]) == [1]
    for function in len, Sink():
        with pytest.raises(TypeError, match="instead of a list"):
            check_batch_results(function, other, [])([1])


def test_rows_that_a_join_skips_are_counted_for_the_steps_before_it(lazy):
    lookup = fusion.Lookup(("n",), {2: "x"}, True, False, new_key_checker())
    chain = fusion.drop_columns(dict, TWO, fusion.probe(probe_for(lookup), lookup, THREE, END))
    chain = fusion.select(lambda row: row["n"] > 0, ONE, chain)
    for _ in range(2):
        assert [*chain.many(lazy([0, 1, 2, 3]))] == [{"n": 2, "text": "2"}]
    assert counts_of(chain) == [6, 6, 2]


def test_stream_can_be_dropped_within_a_generators_results():
    chain = fusion.expand(count, ONE, END)
    results = chain.one(0)
    assert next(results) == 0
    del results
    assert 0 < counts_of(chain)[0] <= chunk_size.ITEMS_AT_FIRST


def test_ordinary_items_are_not_wrapped_as_lazy_rows():
    watcher = iter([])
    assert lazy_rows.keep_lazy(iter([]), watcher) is watcher


def test_error_for_dict_of_columns_suggests_arrow_table():
    with pytest.raises(TypeError, match=r"Return pyarrow\.table\(result\)"):
        result_reader.iterate_results({"a": [1, 2]})
