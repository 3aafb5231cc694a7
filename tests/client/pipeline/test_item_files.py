"""Round trips of items through the file writers and the input readers."""

import csv
import random
import shutil
from contextlib import closing
from datetime import date
from decimal import Decimal
from itertools import pairwise
from types import SimpleNamespace

import msgspec
import pyarrow.parquet as pq
import pytest

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.client.pipeline.saving import save_parts
from map_reduce.client.results.destinations import open_destination
from map_reduce.errors import OutputError
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.execution.outputs.file_writers import open_file_writer
from map_reduce.files import Csv, Files, JsonLines, Parquet
from map_reduce.messages import OutputPart
from map_reduce.messages.identifiers import new_digest
from map_reduce.scheduling.jobs.stored_state import part_bytes
from map_reduce.writers.columns import PIPELINE
from map_reduce.writers.formats import item_encoder
from map_reduce.writers.items import items_to_table

READERS = {"jsonl": JsonLines, "csv": Csv, "csv-raw": Csv, "parquet": Parquet}
TEXT_FORMATS = ["jsonl", "csv", "csv-raw", "lines", "text"]
FORMATS = [*TEXT_FORMATS, "parquet", "jsonl.gz", "csv.gz", "csv.zst", "lines.zst"]
TABLE_FORMATS = ["csv", "csv.gz", "csv-raw.zst", "parquet"]


def write_part(items, format, path, batch):
    """Write the items to a part file, as a task and its node would."""
    encode, writer = item_encoder(format), open_file_writer(format, PIPELINE, path, digests=True)
    with closing(writer):
        for item in items:
            writer.values.append(encode(item))
            writer.keys.append(None)
            if len(writer.keys) == batch:
                writer.flush()
        part = writer.finish()
    assert path.exists() == (part.ref is not None)
    if part.ref is not None:
        digest = new_digest()
        digest.update(path.read_bytes())
        assert part.ref == type(part.ref)("", path.stat().st_size, digest.digest())
        part = msgspec.structs.replace(part, ref=msgspec.structs.replace(part.ref, name=str(path)))
    return msgspec.msgpack.decode(msgspec.msgpack.encode(part), type=OutputPart)


def link(ref, path):
    path.unlink(missing_ok=True)
    path.hardlink_to(ref.name)
    return path


@pytest.fixture
def save(tmp_path):
    def save(format, *tasks, batch=1000):
        shutil.rmtree(tmp_path / "out", ignore_errors=True)
        parts = [
            write_part(items, format, tmp_path / f"task-{number}", batch)
            for number, items in enumerate(tasks)
        ]
        blocks = {path: path.read_bytes() for path in tmp_path.glob("task-*")}
        access = SimpleNamespace(
            blocks=SimpleNamespace(fetch=link), peers=SimpleNamespace(silences=0), is_embedded=True
        )
        paths = save_parts(iter(parts), open_destination(tmp_path / "out"), format, access)
        assert sorted((tmp_path / "out").iterdir()) == paths
        assert blocks == {path: path.read_bytes() for path in blocks}
        return paths

    return save


def read(format, paths):
    source = READERS.get(format.partition(".")[0], Files)(*paths)
    splits = plan_file_splits(describe_input(source), 2).splits
    return [
        value for split in splits for batch in read_batches(split, None) for value in batch.values
    ]


def cells(format, rows):
    """Return each row's (name, value) pairs, in the form that the format's reader returns."""
    if format == "parquet":
        return [[*row.items()] for row in rows]
    return [[(name, "" if v is None else str(v)) for name, v in row.items()] for row in rows]


def many_rows(count):
    numbers = random.Random(1)
    return [{"id": at, "text": numbers.randbytes(40).hex()} for at in range(count)]


@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.parametrize("tasks", [[], [[], []]])
def test_empty_input_is_saved_as_one_empty_file(save, format, tasks):
    paths = save(format, *tasks)
    assert len(paths) == 1
    assert read(format, paths) == []


@pytest.mark.parametrize("format", FORMATS)
def test_saved_files_preserve_order_and_are_copies_of_task_files(save, format, tmp_path):
    items = many_rows(3000)
    if format.startswith(("lines", "text")):
        items = [row["text"] for row in items]
    elif format.startswith("csv"):
        items = [{**row, "id": str(row["id"])} for row in items]
    paths = save(format, items[:2990], [], items[2990:])
    assert len(paths) == 2
    assert read(format, paths) == items
    assert paths[0].read_bytes() == (tmp_path / "task-0").read_bytes()
    assert not paths[0].samefile(tmp_path / "task-0")


@pytest.mark.long
@pytest.mark.parametrize("format", TABLE_FORMATS)
@pytest.mark.parametrize("count", [2, 2500])
def test_new_columns_can_appear_within_and_between_tasks(save, format, count):
    tasks = [[*many_rows(count), {"z": "x" * 200_000, "id": 1}], [{}], [{"a": 1.5, "id": 2}]]
    paths = save(format, *tasks, batch=count)
    names = ["id", "text", "z", "a"]
    rows = [{name: row.get(name) for name in names} for task in tasks for row in task]
    if format != "parquet":
        # The CSV reader skips empty rows.
        rows.remove(dict.fromkeys(names))
    assert cells(format, read(format, paths)) == cells(format, rows)


@pytest.mark.parametrize("format", ["csv", "parquet"])
@pytest.mark.parametrize("batch", [1, 10])
@pytest.mark.parametrize("cuts", [(), (1,), (2,), (1, 2)])
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.sampled
def test_joined_pairs_get_consistent_column_names_across_tasks(save, format, batch, cuts, order):
    items = [(None, {"id": 1}), ({"id": 2}, None), ({"id": 3, "a": 4}, {"b": 5, "id": 6})][::order]
    rows = [
        {"id": None, "a": None, "id_right": 1, "b": None},
        {"id": 2, "a": None, "id_right": None, "b": None},
        {"id": 3, "a": 4, "id_right": 6, "b": 5},
    ][::order]
    table = items_to_table(items).to_pylist()
    assert table == rows
    paths = save(format, *(items[a:b] for a, b in pairwise([0, *cuts, 3])), batch=batch)
    assert cells(format, read(format, paths)) == cells(format, table)


HOSTILE = [
    *("a,b", "a;b", "a|b", "a\tb", "a:b", "a^b", 'a"b', '"', "a\nb", "a\rb", "1,5"),
    *("a, b", "a;b;c;d", "[{", '{"a": 1}', "<html>", "sep=;", "é😀", "a\\", "(a", "=1", "#a"),
]


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("text", HOSTILE)
@pytest.mark.parametrize("format", ["csv-raw", "jsonl"])
@pytest.mark.sampled
def test_special_characters_in_cells_and_column_names_round_trip(save, format, text):
    for names in (["v"], [text], ["v", "w"], [text, "w"], ["v", text], [text, f"x{text}"]):
        for count in (1, 5):
            items = [dict.fromkeys(names, f"{text}{'x' * at}y") for at in range(count)]
            assert read(format, save(format, items)) == items


@pytest.mark.parametrize("text", [*HOSTILE, "", " ", " a ", "\ufeffa", "\n", "a\r\nb"])
def test_csv_cells_are_preserved_when_header_is_extended(save, text):
    paths = save("csv-raw", [{"a": text}], [{"a": text, "b": "1"}])
    with open(paths[0], newline="", encoding="utf-8") as file:
        assert [*csv.reader(file)] == [["a", "b"], [text, ""]]
    assert read("csv-raw", paths[1:]) == [{"a": text, "b": "1"}]


def test_csv_output_has_expected_quoting_and_formula_escaping(save):
    item = {
        "=a": "=1",
        "b": -1,
        "c": [1, {"d": None}],
        "e": Decimal("-1.10"),
        "f": date(2024, 1, 2),
    }
    rest = ',-1,"[1, {""d"": null}]",-1.10,2024-01-02\n'
    assert save("csv", [item])[0].read_text() == f'"\'=a","b","c","e","f"\n\'=1{rest}'
    assert save("csv-raw", [item])[0].read_text() == f'"=a","b","c","e","f"\n=1{rest}'
    assert save("csv", ["", None, "a"])[0].read_text() == 'value\n""\n""\na\n'


def test_part_size_includes_column_metadata(tmp_path):
    row = {f"größe {at}": at for at in range(300)}
    assert write_part([row], "csv", tmp_path / "plain", 1).columns == ()
    part = write_part([(row, row)], "csv", tmp_path / "joined", 1)
    assert part_bytes(part) >= len(msgspec.msgpack.encode(part))


def test_formula_like_column_names_stay_aligned_across_files(save):
    paths = save("csv", [{"=a": 1}], [{"b": 2, "=a": 3}])
    assert read("csv", paths) == [{"'=a": "1", "b": ""}, {"'=a": "3", "b": "2"}]


def test_lines_format_round_trips_items_as_strings(save):
    items = ["", " a\t", "\u2028\x0b", 1, 2.5, Decimal("1.0"), ""]
    assert read("lines", save("lines", items)) == [*map(str, items)]


def test_parquet_files_get_common_types(save):
    paths = save("parquet", [{"a": 1, "b": None}], [{"a": 1.5, "b": [date(2024, 1, 2)]}])
    assert pq.read_schema(paths[0]) == pq.read_schema(paths[1])
    assert read("parquet", paths) == [{"a": 1, "b": None}, {"a": 1.5, "b": [date(2024, 1, 2)]}]


@pytest.mark.parametrize(("tasks", "batch"), [([[1, "a"]], 9), ([[1, "a"]], 1), ([[1], ["a"]], 9)])
def test_incompatible_types_in_parquet_column_raise_and_leave_no_files(
    save, tasks, batch, tmp_path
):
    with pytest.raises(OutputError, match="column 'value' cannot hold"):
        save("parquet", *tasks, batch=batch)
    assert not [*tmp_path.glob("out/*")]


@pytest.mark.parametrize("format", ["jsonl", "csv", "parquet"])
def test_mutating_item_after_yield_does_not_change_saved_file(save, format):
    def items():
        item = {"a": [1]}
        yield item
        item["a"].append(2)

    assert read(format, save(format, items())) == [{"a": "[1]" if format == "csv" else [1]}]


def circle():
    item = {"bad": []}
    item["bad"].append(item)
    return item


@pytest.mark.parametrize(
    ("format", "item"),
    [
        *(
            (format, item)
            for format in ("jsonl", "csv", "parquet", "lines")
            for item in ({"bad": object()}, circle(), {1: 1, "1": 2})
        ),
        *(("lines", item) for item in ("a\nb", "a\r", None, b"a", ["a"])),
        ("jsonl", {"bad": b"a"}),
        ("csv", {"bad": b"a"}),
        ("parquet", {"bad": 2**300}),
        ("parquet", {"bad": [1, "a"]}),
        ("parquet", {"bad": ["\ud83d"]}),
        ("parquet", {"bad": {"a": [2**300]}}),
        ("parquet", {"bad": {1: 2}}),
    ],
)
def test_unwritable_item_raises_and_leaves_writer_unchanged(format, item, tmp_path):
    encode = item_encoder(format)
    writer = open_file_writer(format, PIPELINE, tmp_path / "part", digests=False)
    with closing(writer):
        with pytest.raises(
            OutputError, match=r"an item cannot be written as .* It is .*(map\(\)|The text)"
        ):
            encode(item)
        assert writer.finish() == write_part([], format, tmp_path / "other", 1)
