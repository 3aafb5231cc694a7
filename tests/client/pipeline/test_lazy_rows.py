"""Table rows are converted to dicts lazily, without affecting the results."""

from datetime import date
from decimal import Decimal
from operator import itemgetter, length_hint

import pytest

from map_reduce import Parquet
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.errors import BadKeyError
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.util.native import compiled

pa = pytest.importorskip("pyarrow")
parquet = pytest.importorskip("pyarrow.parquet")

ROWS = [
    {"id": n, "key": n % 50 or None, "price": Decimal(n).scaleb(-2), "day": date(2020, 1, 1)}
    for n in range(20_000)
]


@pytest.fixture(scope="module")
def table(tmp_path_factory):
    path = tmp_path_factory.mktemp("lazy") / "rows.parquet"
    parquet.write_table(pa.Table.from_pylist(ROWS), path)
    return Parquet(path)


@pytest.mark.skipif(compiled is None, reason="needs the compiled module")
def test_lazy_rows_support_indexing_slicing_and_iteration():
    from map_reduce.readers.tables.arrow_values import lazy_rows

    rows = lazy_rows(pa.RecordBatch.from_pylist(ROWS))
    assert repr([*rows[-900:][5:]]) == repr(ROWS[-895:])
    assert (len(rows), rows[-1], rows[9:][1], len(rows[5:2])) == (20_000, ROWS[-1], ROWS[10], 0)
    remaining = iter(rows[:10])
    assert (next(remaining), length_hint(remaining)) == (ROWS[0], 9)
    assert (remaining.drain(), [*remaining]) == (9, [])


@pytest.mark.long
def test_the_error_of_a_filter_shows_the_whole_row(read, table):
    with pytest.raises(ZeroDivisionError, match=r"row 19000 .*Decimal\('190.00'\)") as raised:
        read(table).filter(lambda row: 1 / (row["id"] - 19_000) > 2).collect()
    assert "the step got" not in str(raised.value)


@pytest.mark.long
@pytest.mark.parametrize("key", ["key", ["key", "id"]])
@pytest.mark.parametrize("how", ["semi", "anti", "inner", "left"])
def test_join_after_filter_returns_correct_rows_and_step_counts(read, table, how, key):
    others = [{"key": 3, "id": 19_003}, {"key": 4.0, "id": 18_004}, {"key": 5, "id": 19_055}]
    get_key = itemgetter(*[key] if key == "key" else key)
    kept, keys = [row for row in ROWS if row["price"] % 1 < 0.3], {*map(get_key, others)}
    merged = {} if how in ("semi", "anti") else {"merge": True}
    filtered = read(table).filter(lambda row: row["price"] % 1 < 0.3)
    handle = filtered.join(read(others), key, how, **merged).select("id", "day").start()
    wanted = [row for row in kept if how == "left" or (get_key(row) in keys) != (how == "anti")]
    assert handle.result() == [{"id": row["id"], "day": row["day"]} for row in wanted]
    counts = {step.number: (step.items_in, step.items_out) for step in handle.explain().steps}
    assert (counts[1], counts[2]) == ((len(ROWS), len(kept)), (len(kept) + 3, len(wanted)))


@pytest.mark.long
@pytest.mark.parametrize("is_filtered", [False, True])
def test_key_type_mismatch_is_an_error_even_if_join_skips_rows_lazily(read, table, is_filtered):
    rows = read(table).filter(lambda row: row["key"]) if is_filtered else read(table)
    with pytest.raises(BadKeyError, match="These never match"):
        rows.join(read([{"id": "3"}]), "id", "semi").collect()


@pytest.mark.long
def test_unread_columns_do_not_affect_batch_size(tmp_path):
    unread = {f"c{number}": [0] * 200 for number in range(200)}
    texts = [f"{number:50000}" for number in range(200)]
    parquet.write_table(pa.table({"text": texts} | unread), tmp_path / "wide.parquet")
    source = describe_input(Parquet(tmp_path / "wide.parquet", columns=["text"]))
    splits = plan_file_splits(source, 1).splits
    lengths = [len(batch.values) for split in splits for batch in read_batches(split, None)]
    assert (sum(lengths), max(lengths) < 100) == (200, True)


@pytest.mark.skipif(compiled is None, reason="needs the compiled module")
def test_lazy_rows_convert_other_column_types_eagerly():
    from map_reduce.readers.tables.arrow_values import lazy_rows

    rows = [{"id": n, "tags": [n], "is_odd": bool(n % 2)} for n in range(3)]
    batch = pa.RecordBatch.from_pylist(rows)
    assert [*lazy_rows(batch)] == rows
    assert lazy_rows(batch.append_column("day", pa.array([0, 1, 3_000_000], pa.date32()))) is None
