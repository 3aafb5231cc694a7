"""Flattening groups in bulk stores the same bytes as a call for each key."""

import random

import pytest

from map_reduce.execution.outputs.item_writers import ItemWriter
from map_reduce.execution.outputs.result_writer import ResultWriter
from map_reduce.execution.skipping import reduce_wrappers


@pytest.mark.parametrize("order", [iter, reversed])
def test_bulk_flattening_flushes_after_the_same_results(order, tmp_path, monkeypatch):
    monkeypatch.setattr(reduce_wrappers, "FLATTEN_CHUNK_SIZE", 8)
    lengths = random.Random(0).choices([1, 1, 1, 2, 3, 8, 20], k=200)
    lists = [list(range(length)) for length in lengths]
    writers = ResultWriter(tmp_path / "single"), ResultWriter(tmp_path / "bulk")
    single, bulk = (
        reduce_wrappers.FlatteningReduce(lambda _, values: order(values), writer)
        for writer in writers
    )
    for key, values in enumerate(lists):
        single(key, values)
    bulk.add_all(iter(range(75)), lists[:75], order)
    bulk.add_all(iter(range(75, 200)), lists[75:], order)
    assert writers[0].finish() == writers[1].finish()


@pytest.mark.parametrize("convert", [list, iter])
def test_flattening_without_keys_flushes_after_the_same_results(convert, tmp_path, monkeypatch):
    monkeypatch.setattr(reduce_wrappers, "FLATTEN_CHUNK_SIZE", 8)
    lengths = random.Random(0).choices([0, 1, 1, 1, 2, 3, 8, 20], k=200)
    lists = [list(range(length)) for length in lengths]
    writers = ItemWriter(tmp_path / "single"), ItemWriter(tmp_path / "bulk")
    single, bulk = (
        reduce_wrappers.FlatteningReduce(lambda _, values: convert(values), writer)
        for writer in writers
    )
    for key, values in enumerate(lists):
        single(key, values)
    bulk.add_without_keys(iter(range(75)), lists[:75])
    bulk.add_without_keys(iter(range(75, 200)), lists[75:])
    assert writers[0].finish() == writers[1].finish()
