"""Every input kind works with every way of using an input.

Add a sample here for each new kind. The tests then show what is still missing.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from expected_warnings import warns_of_skipped
from input_samples import SAMPLES, Sample
from names_of_records import names, names_but_one, places

from map_reduce import Csv, Files, Options, ServerInterface, origin, reducers
from map_reduce.cli import entry_point
from map_reduce.cli.input_flags import files_from_flags
from map_reduce.client import server_interface
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.inputs.sampling.key_ranges import sample_file_lines
from map_reduce.errors import ConfigError
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.messages import BlockRef, BlockText, Split

ROOT = Path(__file__).parents[3]


@pytest.fixture(params=[pytest.param(sample, id=name) for name, sample in SAMPLES.items()])
def sample(request: pytest.FixtureRequest, tmp_path: Path) -> Sample:
    found: Sample = request.param
    for name in ("a", "b"):
        (tmp_path / name).write_bytes(found.of(["ann", "bob", "bad"]))
    return found


EXPECTED = {name: ["a", "b"] for name in ("ann", "bob", "bad")}


def test_job_reads_every_file_kind(server: ServerInterface, sample: Sample, tmp_path: Path) -> None:
    files = sample.files(tmp_path / "*")
    job = server.startup(files, names, places, sort=True)
    assert list(job.result().items()) == sorted(EXPECTED.items())
    assert "estimated" in str(server.explain(files, names, places))


def test_every_file_kind_works_as_dataset_and_among_other_inputs(
    server: ServerInterface, sample: Sample, tmp_path: Path
) -> None:
    with server.dataset(sample.files(tmp_path / "a")) as stored:
        inputs = [stored, sample.files(tmp_path / "b")]
        assert server.startup(inputs, names, places, sort=True).result() == EXPECTED


@pytest.mark.long
def test_bad_records_are_skipped_for_every_file_kind(
    server: ServerInterface, sample: Sample, tmp_path: Path
) -> None:
    files, allowed = sample.files(tmp_path / "*"), Options(on_bad_record="skip:2")
    job = server.startup(files, names_but_one, places, options=allowed)
    with warns_of_skipped("2 bad records"):
        assert job.result() == ({} if sample.is_whole else {"ann": ["a", "b"], "bob": ["a", "b"]})
    assert sorted(bad.where.rpartition(" of ")[2] for bad in job.skipped) == [
        str(tmp_path / name) for name in ("a", "b")
    ]
    # The reported location must match the record number in the error message.
    for where, _, error in job.skipped:
        number = int(error.split("number ")[1].split()[0])
        # Displayed line numbers start at 1.
        shown = number + 1 if where.startswith("line ") else number
    assert f" {shown} of " in where or where.startswith(str(tmp_path))


MANY = [f"name{number}" for number in range(1000)]


def records(splits: Iterable[tuple[Split, Path | None]]) -> list[tuple[Any, Any]]:
    """Return the records that ``map`` would receive, with Arrow batches expanded to rows."""
    from pyarrow import RecordBatch

    found: list[tuple[Any, Any]] = []
    for split, block in splits:
        for batch in read_batches(split, block):
            for key, value in zip(batch.keys, batch.values, strict=True):
                if isinstance(value, RecordBatch):
                    found += enumerate(value.to_pylist(), key)
                else:
                    found.append((key, value))
    return found


def sent(files: FileInput, folder: Path) -> Iterator[tuple[Split, Path]]:
    """Yield the splits and blocks that are uploaded for nodes that cannot access the files."""
    for number, block in enumerate(text_splits.read_file_blocks(files, 1)):
        assert isinstance(block, text_splits.TextBlock)
        path = folder / f"block{number}"
        path.write_bytes(block.data)
        ref = BlockRef(path.name, len(block.data), b"")
        yield BlockText(ref, block.path, block.start, block.first_line, block.format), path


def test_large_file_gives_same_records_however_it_is_read(
    sample: Sample, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "large"
    path.write_bytes(sample.of(MANY))
    source = describe_input(sample.files(path))
    assert isinstance(source, FileInput)
    expected = records((split, None) for split in text_splits.plan_file_splits(source, 1).splits)
    text = str(expected)
    assert all(name in text for name in MANY)
    for name in ("SPLIT_BYTES_MIN", "SPLIT_BYTES_MAX", "BLOCK_BYTES_MIN", "BLOCK_BYTES_MAX"):
        monkeypatch.setattr(text_splits, name, path.stat().st_size // 3)
    splits = text_splits.plan_file_splits(source, 1).splits
    assert len(splits) == (3 if sample.is_splittable else 1)
    assert records((split, None) for split in splits) == expected
    assert records(sent(source, tmp_path)) == expected
    assert sample_file_lines(source)[0].count > 0


@pytest.mark.slow
def test_cli_reads_every_file_kind(
    server: ServerInterface,
    sample: Sample,
    tmp_path: Path,
    working_folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    (working_folder / "jobs.py").write_text(
        "def names(key, value):\n"
        "    text = value.decode() if isinstance(value, bytes) else str(value)\n"
        "    return [(name, 1) for name in ('ann', 'bob', 'bad') if name in text]\n"
    )
    for name in ("a", "b"):
        (tmp_path / name).rename(working_folder / name)
    monkeypatch.setattr(server_interface, "ServerInterface", lambda *_, **__: nullcontext(server))
    functions = ("--map", "jobs.py:names", "--reduce", "sum", "--json", "--sort")
    how = ("--input-format", sample.input_format, *sample.flags)
    assert entry_point.main(["run", "a", "b", *how, *functions]) == 0
    found = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert found == [["ann", 2], ["bad", 2], ["bob", 2]]


def test_format_flags_apply_only_to_their_format() -> None:
    given = {"header": "city, amount", "skip_lines": 2, "escape": "\\", "quotes": None}
    assert files_from_flags("csv", ["a"], None, given) == Csv(
        "a", header=["city", "amount"], skip_lines=2, escape="\\"
    )
    with pytest.raises(ConfigError, match=r"--skip-lines cannot be used with .* jsonl"):
        files_from_flags("jsonl", ["a"], "utf-8", {"skip_lines": 2, "begin": None})


@pytest.mark.long
def test_dataframe_is_accepted_as_input(server: ServerInterface) -> None:
    import pandas

    frame = pandas.DataFrame({"name": ["ann", "bob", "bad"] * 1000, "x": range(3000)})

    def name(row_number: int, row: dict[str, Any]) -> list[tuple[str, int]]:
        assert origin().number == row_number == row["x"]
        return [(row["name"], 1)]

    expected = {"ann": 1000, "bad": 1000, "bob": 1000}
    found = server.startup(frame, name, reducers.sum, sort=True).result()
    assert list(found.items()) == list(expected.items())
    with server.dataset(frame) as stored:
        assert server.startup([stored], name, reducers.sum).result() == expected
    assert "3,000 items" in str(server.explain(frame, name, reducers.sum))


def test_multiple_inputs_keep_their_own_options(server: ServerInterface, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("city;amount\nRome;1\n")
    (tmp_path / "b.csv").write_text("Rome:2\n")
    (tmp_path / "c.txt").write_bytes("Rome\n".encode("utf-16-le"))
    several = [
        Csv(tmp_path / "a.csv"),
        Csv(tmp_path / "b.csv", separator=":", header=["city", "amount"]),
        Files(tmp_path / "c.txt", encoding="utf-16-le"),
    ]

    def amount(number: int, row: Any) -> list[tuple[str, int]]:
        return [(row, 4) if isinstance(row, str) else (row["city"], int(row["amount"]))]

    assert server.startup(several, amount, reducers.sum).result() == {"Rome": 7}
    assert "3" in str(server.explain(several, amount, reducers.sum))
