"""The files that a task writes, partitions and stages for ``save``."""

import enum
import gzip
import io
import json
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import numpy as np
import pandas as pd
import pyarrow.parquet as pq
import pytest
from execution_runs import patch_everywhere
from shuffle_fakes import stage_task, write_pairs, write_values

from map_reduce.errors import OutputError
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.outputs import csv_files
from map_reduce.execution.outputs.file_writers import open_file_writer
from map_reduce.execution.outputs.result_writer import TextWriter
from map_reduce.execution.pipeline import staging
from map_reduce.execution.saving import partitions
from map_reduce.messages.identifiers import new_digest
from map_reduce.messages.splits import Storage
from map_reduce.messages.stages import StageInput
from map_reduce.plan import plan
from map_reduce.readers.storage import remote, uploads
from map_reduce.readers.tables.partition_columns import TYPES_KEY
from map_reduce.system.names import host_name
from map_reduce.util.schema import Column, Schema
from map_reduce.writers.columns import JOB, PIPELINE, columns_from_names
from map_reduce.writers.csv_results import FileColumns
from map_reduce.writers.file_limits import NO_LIMITS, FileLimits
from map_reduce.writers.formats import item_encoder, result_encoder

ROWS = [{"a": n % 2, "b": n} for n in range(5)]
CSV = ["a,b", "0,0", "1,1", "0,2", "1,3", "0,4"]


@pytest.fixture
def path(tmp_path, monkeypatch):
    patch_everywhere(monkeypatch, BATCH_ROWS=2, CHUNK_BYTES=7, _unreachable=set())
    return tmp_path / "out"


@pytest.fixture(params=["inline", "file"])
def size(request, monkeypatch):
    if request.param == "file":
        patch_everywhere(monkeypatch, INLINE_BYTES_MAX=0)


def content(part, path):
    """Return a part's bytes, after checking its reference and that no other file remains."""
    assert [*path.parent.glob("*out*")] == ([path] if part.ref else [])
    if part.ref is None:
        return part.inline
    data = path.read_bytes()
    digest = new_digest()
    digest.update(data)
    assert (part.size_bytes, part.ref.digest) == (len(data), digest.digest())
    return data


def lines(data, packing=""):
    return csv_files.unpack(io.BytesIO(data), f"csv.{packing}").read().decode().splitlines()


def parquet(data):
    return pq.ParquetFile(io.BytesIO(data)).read(use_threads=False)


def save(path, format, *chunks, **options):
    writer = open_file_writer(format, PIPELINE, path, digests=True, **options)
    part = write_values(writer, *(map(item_encoder(format), chunk) for chunk in chunks))
    assert (part.records, part.size_bytes, part.is_as_job) == (
        sum(map(len, chunks)),
        writer.bytes,
        False,
    )
    return part, content(part, path)


def save_results(path, format, results):
    pairs = [(key, result_encoder(format)(key, result)) for key, result in enumerate(results)]
    return write_pairs(open_file_writer(format, JOB, path, digests=True), pairs)


def test_csv_header_includes_late_columns(path, size):
    for format in ("csv", "csv.gz", "csv.zst"):
        part, data = save(path, format, [{"a": 1}, {"b": 2}], [{"b": 3, "a": 4}], [{"c": "x;y"}])
        assert lines(data, part.packing) == ["a,b,c", "1,,", ",2,", "4,3,", ',,"x;y"']
        assert (part.form, part.packing, part.columns) == ("csv", format[4:], ())


def test_parquet_has_the_columns_and_types_of_all_chunks(path, size):
    _, data = save(path, "parquet", [{"a": None}], [{"b": "x", "a": 1}], metadata={b"k": b"v"})
    assert parquet(data).to_pydict() == {"a": [None, 1], "b": [None, "x"]}
    assert parquet(data).schema.metadata[b"k"] == b"v"


def test_only_empty_files_get_their_columns_from_the_schema(path):
    schema = Schema((Column("a"), Column("b")))
    assert lines(save(path, "csv", schema=schema)[1]) == ["a,b"]
    assert lines(save(path, "csv", ROWS, schema=schema)[1]) == CSV
    assert parquet(save(path, "parquet", schema=schema)[1]).column_names == ["a", "b"]
    assert parquet(save(path, "parquet")[1]).shape == (0, 1)
    assert save(path, "jsonl")[1] == save(path, "csv")[1] == b""


def test_columns_are_reported_if_the_file_does_not_show_them(path):
    for format in ("csv", "parquet"):
        assert save(path, format, [{"=a": 1}])[0].columns == columns_from_names(["=a"])
        assert len({*save(path, format, [({"a": 1}, {"a": 2})])[0].columns}) == 2
    named, plain, wide = (
        save_results(path, "csv", [result]) for result in ({"name": 1}, 1, (1,) * 101)
    )
    assert (named.ends_with_columns, plain.ends_with_columns, plain.is_as_job) == (
        True,
        False,
        True,
    )
    assert (b"name" in named.inline, len(plain.columns), wide.columns) == (True, 2, ())


def test_mixed_parquet_types_fail_the_reduce_of_a_job(path):
    part = save_results(path, "parquet", "ab")
    assert (part.is_as_job, [*parquet(part.inline).to_pydict().values()]) == (
        True,
        [[0, 1], ["a", "b"]],
    )
    with pytest.raises(UserCodeFailure, match="from reduce"):
        save_results(path, "parquet", [1, "a"])
    with pytest.raises(OutputError):
        save(path, "parquet", [{"a": 1}, {"a": [1]}])


def test_unusual_csv_names_are_quoted():
    cases = [
        (["a b"], "csv", "a b", "x"),
        (["a;"], "csv", '"a;"', '"x"'),
        (["=a", "b"], "csv", '"\'=a","b"', "x,x"),
        (["=a", "b"], "csv-raw.gz", '"=a","b"', "x,x"),
    ]
    for names, format, header, row in cases:
        found, format_row = csv_files.prepare_csv(names, format)
        assert (found, format_row(["x"] * len(names))) == (f"{header}\n", f"{row}\n")


def test_rewrite_aligns_each_layout_and_preserves_odd_cells(path):
    odd = b'"\xff\r\n' + b"x" * 140_000 + b'"'
    path.write_bytes(odd + b",1\n2,3\n4,5\n")
    layouts = [columns_from_names("ab"), columns_from_names("ba")]
    csv_files.rewrite_csv(
        path, "csv", FileColumns(layouts, [0, 2, 1, 1]), layouts[1], None, has_header=False
    )
    with path.open("rb") as file:
        assert [csv_files.read_raw_row(file) for _ in range(4)] == [
            b"1," + odd + b"\n",
            b"3,2\n",
            b"4,5\n",
            b"",
        ]


def test_text_is_flushed_when_enough_is_buffered(path, monkeypatch):
    patch_everywhere(monkeypatch, PIECE_BYTES=8)
    writer = TextWriter(path, "lines.gz")
    for records, is_empty in [(0, False), (4, True), (4, False)]:
        writer.add(2, b"a\nb\n")
        writer.settle()
        assert (writer.records, writer.is_empty) == (records, is_empty)
    assert gzip.decompress(writer.finish().inline) == b"a\nb\n" * 3
    assert (writer.records, writer.encoded_bytes) == (6, 12)


def test_partition_values_are_converted_or_rejected():
    encode = partitions.partition_encoder("parquet", ["a"])
    options = enum.Enum("Options", {"GOOD": "x", "BAD": 0.5})
    for value, plain in [(options.GOOD, "x"), (np.int64(1), 1), (np.str_("x"), "x"), (pd.NA, None)]:
        assert encode({"b": 0, "a": value}) == encode({"a": plain, "b": 0})
    assert encode(({"b": 0}, None))[0] == encode({"a": None, "b": 0})[0]
    cases = [
        ({"a": 1}, "no column besides"),
        (({"b": 1}, {"c": 1}), "no column 'a'"),
        (({"a": 1}, {"a": 2}), "several columns"),
        ({"a": 0.5}, "type float"),
        ({"a": options.BAD}, "type Options"),
    ]
    for item, message in cases:
        with pytest.raises(OutputError, match=message):
            encode(item)


def save_partitions(path, format, names, limits):
    encode = partitions.partition_encoder(format, names) if names else item_encoder(format)
    writer = partitions.PartitionWriter(format, names, path, digests=True, limits=limits)
    part = write_values(writer, map(encode, ROWS[:3]), map(encode, ROWS[3:]))
    assert (partitions.partition_names([part]), partitions.get_file_size_limits([part])) == (
        names,
        limits,
    )
    assert (part.records, f"{part.form}.{part.packing}".strip(".")) == (5, format)
    assert partitions.has_several_files(part)
    assert writer.encoded_bytes > 0
    output = io.BytesIO(content(part, path))
    for file in partitions.list_files(output):
        assert (file.part.inline, file.part.ref) == (b"", None)
        partitions.copy_file(file, output, path.with_name("copy"))
        yield file.folder, file.part.records, path.with_name("copy").read_bytes()


def test_files_are_split_by_partition_and_limits(path, size):
    files = save_partitions(path, "csv.gz", ("a",), FileLimits(rows=2))
    assert [(folder, count, lines(data, "gz")[1:]) for folder, count, data in files] == [
        ("a=0/", 2, ["0,0", "0,2"]),
        ("a=0/", 1, ["0,4"]),
        ("a=1/", 2, ["1,1", "1,3"]),
    ]
    files = save_partitions(path, "csv", (), FileLimits(size_bytes=19))
    assert [lines(data) for _, _, data in files] == [CSV[:4], ["a,b", "1,3", "0,4"]]
    tables = [parquet(data) for _, _, data in save_partitions(path, "parquet", ("a",), NO_LIMITS)]
    assert [table.to_pydict() for table in tables] == [{"b": [0, 2, 4]}, {"b": [1, 3]}]
    assert json.loads(tables[0].schema.metadata[TYPES_KEY]) == [["a", "int"]]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    patch_everywhere(monkeypatch, INLINE_BYTES_MAX=0)
    folder = tmp_path / "staging"
    folder.mkdir()
    (folder / staging.TOKEN).touch(0o640)
    return folder


def stage(path, folder, output=None, header=None, host=None, number=2, rows=ROWS):
    """Save the rows in a task. Return the staged files, or else the task's ordinary output."""
    planned = plan.PlannedStage("", (plan.Feed(StageInput()),), output or plan.WriteFiles("csv"))
    target = staging.Staging(
        str(folder), Storage(), staging.to_custom_header(header), host or host_name()
    )
    functions = target.program_for(plan.PipelinePlan((planned, planned))).for_task(
        stage_task(number)
    )
    part = write_pairs(functions.open_writer(path, True), functions.map.begin().stream(None, rows))
    assert part.records == 5
    data = content(part, path)
    return (
        msgspec.msgpack.decode(data, type=list[staging.StagedFile])
        if part.is_staged
        else lines(data)
    )


@pytest.mark.parametrize("host", [None, "another machine"])
def test_staged_csv_has_the_users_header_and_the_tokens_mode(path, folder, monkeypatch, host):
    monkeypatch.setattr(staging.os, "fsync", Mock())
    cases = [
        (True, None, CSV),
        (False, False, CSV[1:]),
        (["x", "y"], ("x", "y"), ["x,y", *CSV[1:]]),
        (["x"], None, CSV),
    ]
    for format in ("csv", "csv.gz"):
        for header, applied, expected in cases:
            [file] = stage(path, folder, plan.WriteFiles(format), header, host)
            staged = Path(file.folder, file.name)
            assert lines(staged.read_bytes(), format[4:]) == expected
            assert lines(file.outline, format[4:]) == expected[:1]
            assert (file.header, file.size_bytes, file.part.ref) == (
                applied,
                staged.stat().st_size,
                None,
            )
            assert file.part.columns == (() if applied is None else columns_from_names("ab"))
            assert staged.stat().st_mode == (folder / staging.TOKEN).stat().st_mode
    assert staging.os.fsync.called is bool(host)


def test_each_partition_is_staged_with_an_excerpt(path, folder):
    files = stage(path, folder, plan.WritePartitions("parquet", ("a",)))
    assert [
        (file.partition, file.part.records, pq.read_metadata(io.BytesIO(file.outline)).num_rows)
        for file in files
    ] == [("a=0/", 3, 3), ("a=1/", 2, 2)]
    assert [parquet((folder / file.name).read_bytes())["b"].to_pylist() for file in files] == [
        [0, 2, 4],
        [1, 3],
    ]
    [file] = stage(path, folder, plan.WriteFiles("jsonl"), header=False)
    assert (file.outline, file.header) == (b"{", None)


def test_output_is_intact_if_it_is_not_staged(path, folder, monkeypatch):
    assert stage(path, folder, number=1) == stage(path, folder.parent) == CSV
    monkeypatch.setattr(staging.os, "fsync", Mock(side_effect=OSError))
    assert stage(path, folder, header=False, host="another machine") == CSV
    assert [file.name for file in folder.iterdir()] == [staging.TOKEN]


def test_file_is_copied_if_a_link_fails_or_has_other_permissions(path, folder, monkeypatch):
    link = Mock(side_effect=OSError)
    monkeypatch.setattr(staging.os, "link", link)
    for read_access_list, is_tried in [
        (lambda _: b"", True),
        (lambda _: None, False),
        (bytes, False),
    ]:
        monkeypatch.setattr(staging, "read_access_list", read_access_list)
        [file] = stage(path, folder)
        assert lines((folder / file.name).read_bytes()) == CSV
        assert (link.call_args.args[1].name == file.name) is is_tried


def test_upload_is_kept_only_if_the_token_exists_and_has_the_same_owner(path, folder, monkeypatch):
    def run(*responses):
        request.reset_mock()
        request.wait.side_effect = responses
        return stage(path, "memory://staging")

    request = Mock()
    uploaded = set()
    store = SimpleNamespace(
        path="s",
        files=SimpleNamespace(rm_file=uploaded.remove),
        start_request=lambda *_: request,
        call_with_retries=lambda call: call(),
    )
    monkeypatch.setattr(remote, "open_store", lambda *_: store)
    monkeypatch.setattr(
        uploads,
        "upload",
        lambda _files, _path, key, _: SimpleNamespace(commit=partial(uploaded.add, key)),
    )
    assert run({}, {}) == CSV
    monkeypatch.setattr(staging, "UPLOAD_BYTES_MIN", 1)
    mine = {"owner": "me"}
    assert run(mine, mine, {"owner": "you"}) == run(mine, FileNotFoundError) == CSV
    files = run({}, {}) + run(mine, mine, mine)
    assert uploaded == {f"s/{file.name}" for file in files}
    assert run(FileNotFoundError) == run({}, {}) == CSV
    request.wait.assert_not_called()


def test_small_output_is_not_staged_and_a_small_listing_is_inline(path, folder, monkeypatch):
    output = plan.WriteFiles("jsonl")
    patch_everywhere(monkeypatch, INLINE_BYTES_MAX=2000)
    assert [*map(json.loads, stage(path, folder, output))] == ROWS
    [file] = stage(path, folder, output, rows=["x" * 1000] * 5)
    assert file.size_bytes > 5000
    assert not path.exists()


def test_failed_rewrite_leaves_only_the_original_file(path, monkeypatch):
    monkeypatch.setattr(csv_files, "replace_file", Mock(side_effect=PermissionError))
    with pytest.raises(PermissionError):
        save(path, "csv", [{"a": 1}], [{"b": 1}])
    assert [*path.parent.iterdir()] == [path]


def test_job_without_results_writes_an_empty_parquet_file(path):
    assert parquet(save_results(path, "parquet", []).inline).shape == (0, 2)
