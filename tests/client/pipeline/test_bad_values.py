"""With ``on_bad_record``, a fold or an aggregate skips a bad value, and counts all losses."""

import operator

import pytest

from map_reduce import JsonLines, Options, counter, reducers
from map_reduce.errors import BadRecordsError, JobError, MapReduceWarning

TOTALS = {"rows": reducers.count, "total": ("amount", reducers.sum)}


def allowing(limit, **options):
    return Options(on_bad_record=f"skip:{limit}", **options)


def collect_with_bad_records(pipeline):
    handle = pipeline.start()
    with pytest.warns(MapReduceWarning, match="skipped"):
        return handle.result(), [bad.record for bad in handle.bad_records()]


@pytest.mark.workers
@pytest.mark.parametrize("arguments", [{}, {"associative": True}])
@pytest.mark.parametrize(
    "values", [[5, 6, None, "x"], [5, None, "x", 6], [None, "x", 5, 6], [None, 5, "x", 6]]
)
def test_fold_by_key_skips_only_the_bad_values(read, values, arguments):
    pairs = read([("a", value) for value in values] + [("b", 1)], options=allowing(2))
    totals, bad = collect_with_bad_records(pairs.fold_by_key(operator.add, **arguments))
    assert dict(totals) == {"a": 11, "b": 1}
    assert bad == [("a", None), ("a", "x")]


@pytest.mark.parametrize("seed", [None, 1])
@pytest.mark.parametrize("initial", [(), (0,)])
def test_reduce_skips_only_the_bad_items(read, initial, seed):
    items = read([None, *range(300)] * 2 + ["x"] * 150, options=allowing(152, seed=seed))
    with pytest.warns(MapReduceWarning, match="152 bad records"):
        assert items.reduce(operator.add, *initial) == 2 * sum(range(300))


def test_reduce_fails_if_no_call_succeeds(read):
    with pytest.raises(JobError, match="TypeError"), pytest.warns(MapReduceWarning):
        read([1, None], options=allowing(5)).reduce(operator.add)


def test_failed_call_of_a_fold_adds_nothing_to_a_counter(read):
    calls = counter("calls")

    def add(total, number):
        calls.add()
        return total + number

    handle = read([(0, 1), (0, None), (0, 2)], options=allowing(1)).fold_by_key(add).start()
    with pytest.warns(MapReduceWarning, match="skipped"):
        assert handle.result() == [(0, 3)]
    assert handle.counters == {"calls": 1}


@pytest.mark.parametrize(("limit", "is_allowed"), [(2, 1), (1, 0), ("2%", 1), ("1%", 0)])
def test_bad_values_count_against_the_limit(read, limit, is_allowed):
    pages = read([[*range(49), None]] * 2, options=allowing(limit))
    totals = pages.flat_map(lambda page: [(0, value) for value in page]).fold_by_key(max)
    if is_allowed:
        assert collect_with_bad_records(totals)[0] == [(0, 48)]
    else:
        with pytest.raises(BadRecordsError):
            totals.collect()


def make_sales(count):
    return [{"city": number % 2, "amount": number} for number in range(count)]


@pytest.mark.workers
@pytest.mark.parametrize("count", [4, 2000])
@pytest.mark.parametrize("more", [{}, {"median": ("amount", reducers.median)}])
def test_aggregate_omits_a_bad_row_from_all_aggregates(read, count, more):
    good = make_sales(count)
    bad = [{"city": 0, "amount": "n/a"}, {"city": 2, "amount": [1]}]
    sales = read([*good[:2], *bad, *good[2:]], options=allowing(2))
    rows, skipped = collect_with_bad_records(sales.aggregate("city", **TOTALS, **more).sort("city"))
    assert rows == read(good).aggregate("city", **TOTALS, **more).sort("city").collect()
    assert sorted(key for key, _ in skipped) == [0, 2]


@pytest.mark.workers
@pytest.mark.parametrize("by", ["city", None])
def test_aggregate_of_a_scanned_file_skips_only_the_bad_row(read, tmp_path, by):
    path = tmp_path / "sales.jsonl"
    lines = ['{"city": 1, "amount": 2}'] * 1000
    path.write_text("\n".join([*lines, '{"city": 1, "amount": "n/a"}', *lines]))
    sales = read(JsonLines(path), options=allowing("1%"))
    [row], _ = collect_with_bad_records(sales.aggregate(by, **TOTALS))
    assert (row["rows"], row["total"]) == (2000, 4000)


@pytest.mark.parametrize(("limit", "is_allowed"), [(51, 1), (50, 0), ("51%", 1), ("50%", 0)])
@pytest.mark.parametrize("step", ["aggregate", "fold_by_key"])
def test_all_items_of_a_skipped_key_count_against_the_limit(read, step, limit, is_allowed):
    if step == "aggregate":
        sales = read([*make_sales(100), {"city": 0, "amount": "n/a"}], options=allowing(limit))
        largest = sales.aggregate("city", largest=("amount", reducers.max))
    else:
        pairs = [(0, None)] * 51 + [(key, 1) for key in range(1, 51)]
        largest = read(pairs, options=allowing(limit)).fold_by_key(max)
    if is_allowed:
        with pytest.warns(MapReduceWarning, match="50 bad records and 1 key"):
            assert len(largest.collect()) == (1 if step == "aggregate" else 50)
    else:
        with pytest.raises(BadRecordsError):
            largest.collect()
