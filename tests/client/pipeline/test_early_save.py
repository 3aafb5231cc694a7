"""Reduce tasks write the same files for ``save`` as a separate final stage would."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from waiting import take_time

from map_reduce import Options, ServerInterface, Skip
from map_reduce.errors import MapError
from map_reduce.messages import OutputPart, PartItems, PartSpan
from map_reduce.scheduling.jobs.saved_parts import merge_saved_parts

ROWS = [{"n": n * 7 % 3000, "kind": n % 2, "text": f"{n:04}" * 300} for n in range(3000)]
BAD = 2000


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded", slots=2, quiet=True) as client:
        yield client


def last_stage(pipeline):
    return pipeline._last_run.monitor.final_status.progress.stages[-1]


def numbers_in(paths):
    return [json.loads(line)["n"] for path in paths for line in path.read_text().splitlines()]


def spoil(row):
    return {**row, "text": object} if row["n"] == BAD else row


@pytest.mark.long
@pytest.mark.parametrize(
    ("shuffle", "options"),
    [
        (lambda rows: rows.sort("n"), {"format": "csv.gz", "header": ["a", "b", "c"]}),
        (lambda rows: rows.sort("n", reverse=True), {"format": "jsonl", "rows_per_file": 500}),
        (lambda rows: rows.distinct(), {"format": "parquet", "partition_by": "kind"}),
        (
            lambda rows: rows.sort("n").concat(rows.distinct()),
            {"format": "csv", "single_file": True},
        ),
    ],
)
def test_reduce_tasks_write_same_files_as_separate_save_stage(server, tmp_path, shuffle, options):
    early = shuffle(server.read(ROWS))
    # flat_map is not fused into the reduce tasks here, which forces a separate save stage.
    late = early.flat_map(lambda row: [row])
    files = [*map(Path.read_bytes, early.save(tmp_path / "early", **options))]
    assert files == [*map(Path.read_bytes, late.save(tmp_path / "late", **options))]
    assert last_stage(early).records == 0
    assert last_stage(late).records >= len(ROWS)
    assert early._last_run.monitor.final_status.tally.steps[-1].items_in == last_stage(late).records


@pytest.mark.long
def test_error_reports_global_index_of_bad_item(server, tmp_path):
    with pytest.raises(MapError, match=f"at item {BAD} "):
        server.read(ROWS).map(spoil).sort("n").save(tmp_path, "jsonl")


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:1 bad record")
def test_bad_record_percentage_includes_items_saved_by_reduce_tasks(server, tmp_path):
    options = Options(on_bad_record=Skip(share=1.1 / len(ROWS)))
    pipeline = server.read(ROWS, options=options).map(spoil).sort("n")
    assert numbers_in(pipeline.save(tmp_path, "jsonl")) == [*range(BAD), *range(BAD + 1, len(ROWS))]
    assert last_stage(pipeline).records < len(ROWS)


@pytest.mark.long
def test_slow_steps_are_deferred_to_last_stage(server, tmp_path, calls):
    def step(row):
        if row["n"] == 0:
            take_time(0.1)
        return row

    pipeline = server.read(ROWS).sort("n").map(calls.wrap("step", step))
    assert numbers_in(pipeline.save(tmp_path / "out", "jsonl")) == [*range(len(ROWS))]
    assert last_stage(pipeline).records
    assert calls.count("step") == len(ROWS)


def test_merging_saved_parts_keeps_files_from_different_splits_separate():
    def file(name, *span):
        return OutputPart(1, name, None, "text", span=PartSpan(*span) if span else None)

    split = PartItems(b"", None, 2)
    written = [file(b"b", 0, 0, 1), file(b"c", 0, 1, 0), file(b"e", 1, 0, 0)]
    merged = [*merge_saved_parts([file(b"a"), split, file(b"d"), split], written)]
    assert b"".join(part.inline for part in merged) == b"abcde"
    assert [part.span.split for part in merged] == [0, 1, 1, 2, 3]
