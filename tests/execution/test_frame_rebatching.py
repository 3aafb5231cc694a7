"""Rows that stay in Arrow format between steps."""

import io
import pickle
from contextlib import closing
from itertools import combinations

import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from map_reduce.execution.batches import Batch
from map_reduce.execution.operations import fusion
from map_reduce.execution.operations.returned_frames import as_frame_or_items, keep_in_arrow
from map_reduce.execution.pipeline import frames
from map_reduce.execution.pipeline.frame_functions import OnFrames, OnTypedFrames
from map_reduce.execution.saving import files
from map_reduce.execution.saving.partitioned_frames import pairs_by_partition
from map_reduce.execution.saving.partitions import PartitionWriter, partition_encoder
from map_reduce.execution.saving.row_spool import RowSpool
from map_reduce.execution.step_failures import StepFailure
from map_reduce.plan import plan
from map_reduce.util.schema import Column, Schema
from map_reduce.writers.arrow_rows import FROM_VALUES, ArrowRows

LABEL = plan.UNLABELLED


def table(start, stop):
    return pa.table({"n": pa.array(range(start, stop), pa.int64())})


def numbers(parts):
    return [
        n
        for part in parts
        for n in (part.table["n"].to_pylist() if type(part) is ArrowRows else [part])
    ]


def test_frames_span_record_batches_and_are_keyed_by_their_last_row():
    batches = [
        Batch([0], [span[0]], table(*span).to_batches(), 0)
        for span in [(0, 2), (2, 3), (3, 10), (10, 12)]
    ]
    for size in (1, 3, 5, 20):
        found = [
            record
            for batch in frames.rebatch_into_frames(size, iter(batches))
            for record in zip(batch.positions, batch.keys, map(numbers, batch.values), strict=True)
        ]
        expected = [[*range(12)][at : at + size] for at in range(0, 12, size)]
        assert found == [(at, rows[-1], rows) for at, rows in enumerate(expected)]


def test_frame_step_fills_batches_from_items_and_frames():
    chain = frames.prepend_frame_step(
        plan.keep_batch, 3, LABEL, fusion.AS_PAIRS, reads_batches=False
    )
    for _ in range(2):
        batches = [*chain.one(0), *chain.frame(ArrowRows(table(1, 7))), *chain.one(7), *chain.end()]
        assert [*map(numbers, batches)] == [[0, 1, 2], [3, 4, 5], [6, 7]]
    assert [count.items_out for count in chain.counts] == [6]


def test_frame_step_counts_the_rows_that_it_reads():
    chain = frames.prepend_frame_step(
        plan.keep_batch, 3, LABEL, fusion.AS_PAIRS, reads_batches=True
    )
    record = frames.FrameRecord([ArrowRows(table(0, 2))])
    batches = chain.many([record, *table(2, 6).to_batches(), record, ArrowRows(table(6, 7))])
    assert [*map(numbers, batches)] == [[0, 1], [2, 3, 4], [0, 1]]
    assert [count.items_out for count in chain.counts] == [8, 3]


def test_returned_frames_stay_in_arrow_only_if_the_next_step_accepts_them():
    results = [[0], table(1, 3), table(0, 0), (3,), table(4, 5)]
    chain = fusion.expand(
        lambda one: one, LABEL, fusion.make_terminal_chain(fusion.AS_PLACEHOLDERS)
    )
    assert [numbers([part]) for part in chain.many(results)] == [[0], [1, 2], [3], [4]]
    assert chain.counts[0].items_out == 5
    chain = fusion.expand(lambda one: one, LABEL, fusion.make_terminal_chain(fusion.AS_VALUES))
    assert [*chain.many(results)] == [0, {"n": 1}, {"n": 2}, 3, {"n": 4}]
    assert [*fusion.expand(lambda one: one, LABEL, fusion.AS_PLACEHOLDERS).many(results)] == [
        (None, None)
    ] * 5
    assert [*files.frame_to_pairs("ab")] == [(None, "ab"), (None, None)]


def test_function_receives_its_frame_format_and_known_types():
    async def column(frame):
        return frame["n"]

    batch = [{"n": 1}, {"n": None}]
    for format, kind in [("arrow", pa.Table), ("pandas", pd.DataFrame), ("polars", pl.DataFrame)]:
        function = OnFrames(lambda frame: [type(frame), str(frame["n"][0])], format)
        assert function(batch) == [kind, "1"]
        assert {*plan.list_frame_modules(format)} == {"pyarrow", kind.__module__.partition(".")[0]}
    schema = Schema((Column("n", arrow=pa.schema({"n": pa.int8()}).serialize().to_pybytes()),))
    assert OnTypedFrames(lambda frame: frame.schema.types, "arrow", schema)(batch[1:]) != [
        pa.null()
    ]
    with pytest.raises(StopIteration) as stopped:
        OnFrames(column, "arrow")(batch).send(None)
    assert stopped.value.value == [1, None]


def test_series_keeps_a_meaningful_index():
    assert [*as_frame_or_items(pd.Series([1], index=["a"]))] == ["value"]
    assert [*as_frame_or_items(pd.Series([1], index=pd.Index([5], name="id"), name="n"))] == ["n"]
    for result in (pd.Series([1], index=[5]), pd.DataFrame(index=["a"]), pl.Series([1]), [1]):
        assert as_frame_or_items(result) is result
    assert as_frame_or_items(table(0, 2).to_reader()) == table(0, 2)
    assert as_frame_or_items(pa.array([1, None])) == [1, None]


def test_types_inferred_from_objects_are_marked():
    kept = keep_in_arrow(pd.DataFrame({"objects": pd.Series([1], dtype=object), 5: [2]})).table
    assert kept.to_pylist() == [{"objects": 1, "5": 2}]
    assert [field.metadata == FROM_VALUES for field in kept.schema] == [True, False]
    views = pl.DataFrame({"text": ["a"], "data": [b"a"]})
    assert keep_in_arrow(views).table.schema.types == [pa.large_string(), pa.large_binary()]
    assert keep_in_arrow(pd.DataFrame({"mixed": [1, object()]})) is None
    assert keep_in_arrow(pa.table({})) is None


def test_frame_is_split_by_partition_with_one_pair_per_row():
    end = fusion.transform(partition_encoder("parquet", ["b", "a"]), LABEL, fusion.AS_VALUES)
    frame = ArrowRows(pa.table({"a": [1, 2, 1], "n": [7, 8, 9], "b": ["x"] * 3}))
    found = [
        (folder, rows and rows.table.to_pydict())
        for _, ((folder, _), rows) in pairs_by_partition(["b", "a"], end, frame)
    ]
    assert found == [("b=x/a=1/", {"n": [7, 9]}), ("b=x/a=1/", None), ("b=x/a=2/", {"n": [8]})]
    for columns, message in [({"n": [1]}, "no column"), ({"a": [1], "b": [[1]]}, "of type list")]:
        with pytest.raises(StepFailure, match=message):
            list(pairs_by_partition(["b", "a"], end, ArrowRows(pa.table(columns))))


def test_spools_in_one_file_return_any_range_of_rows():
    file = io.BytesIO()
    spool, other = RowSpool(file), RowSpool(file)
    spool.add([0, 1, ArrowRows(table(2, 5)), None, None, 5])
    assert [*spool.read(0, 1)] == [[0]]
    other.add([""])
    spool.add([6, 7])
    for span in combinations(range(9), 2):
        assert numbers(part for chunk in spool.read(*span) for part in chunk) == [*range(*span)]
    assert (len(spool), len(other), spool.size_bytes + other.size_bytes) == (
        8,
        1,
        len(file.getvalue()),
    )


def test_partition_writer_reports_the_pickled_size_of_its_rows(tmp_path):
    """This size limits a task's batches, so it affects the bytes of large Parquet files."""
    rows = [((("0", "n"),), [number]) for number in range(100)]
    with closing(PartitionWriter("parquet", (), tmp_path / "part", digests=False)) as writer:
        writer.keys += [None] * len(rows)
        writer.values += rows
        writer.flush()
        assert writer.encoded_bytes == len(pickle.dumps(rows, pickle.HIGHEST_PROTOCOL))
