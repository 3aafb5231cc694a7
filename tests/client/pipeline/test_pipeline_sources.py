"""Pipelines accept the same inputs as jobs, and can read them on every run."""

import gzip
import itertools
import os
import threading

import pandas as pd
import pytest

from map_reduce import Csv, Files, JsonLines, Parquet, WholeFiles, origin, reducers
from map_reduce.errors import InputError, InputMissingError, InputTypeError

ROWS = [{"k": "1", "v": "a"}, {"k": "2", "v": "b"}]


def assert_gives(pipeline, items):
    assert pipeline.take(1) == items[:1]
    assert pipeline.collect() == items
    assert pipeline.count() == len(items)


@pytest.mark.parametrize("items", [[], [None, None], [3, "a", (1, 2), {"k": [1]}]])
@pytest.mark.parametrize("kind", [list, iter])
@pytest.mark.sampled
def test_iterable_input_yields_its_items(read, kind, items):
    assert_gives(read(kind(items)), items)


def test_mapping_input_yields_key_value_pairs(read):
    assert_gives(read({"b": 1, "a": 2}), [("b", 1), ("a", 2)])


@pytest.mark.long
def test_text_files_are_read_as_lines_or_whole_files(read, letters, tmp_path):
    (tmp_path / "more.txt.gz").write_bytes(gzip.compress(b"d\n"))
    (tmp_path / "empty.txt").touch()
    assert_gives(read(str(tmp_path / "*.txt*")), list("abcd"))
    assert_gives(read(tmp_path / "empty.txt"), [])
    assert_gives(read(WholeFiles(letters)), ["a\nb\nc\n"])
    assert read(letters).map(lambda _: origin()).collect() == [(str(letters), n) for n in range(3)]


@pytest.mark.long
def test_dataframe_csv_jsonl_and_parquet_are_read_as_rows(read, tmp_path):
    frame = pd.DataFrame(ROWS)
    frame.to_csv(tmp_path / "t.csv", index=False)
    frame.to_json(tmp_path / "t.jsonl", orient="records", lines=True)
    frame.to_parquet(tmp_path / "t.parquet")
    files = [Csv(tmp_path / "t.csv"), JsonLines(tmp_path / "t.jsonl")]
    assert_gives(read(frame), ROWS)
    assert read([*files, Parquet(tmp_path / "t.parquet")]).take(9) == ROWS * 3


@pytest.mark.long
def test_named_pipe_can_be_read_by_several_runs(read, tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    writer = threading.Thread(target=pipe.write_text, args=("a\nb\n",), daemon=True)
    writer.start()
    assert_gives(read(pipe), ["a", "b"])
    writer.join()


@pytest.mark.long
def test_jobs_datasets_and_handles_can_be_inputs(server, read, letters):
    job = server.startup(["a"], lambda _, word: [(word, 1)], reducers.sum)
    dataset, started = server.dataset({"b": 2}), read([3, 4]).start()
    items = [("a", 1), ("b", 2), 3, 4, "a", "b", "c"]
    assert_gives(read([job, dataset, started, Files(letters)]), items)
    assert (job.result(), started.result()) == ({"a": 1}, [3, 4])
    dataset.release()


def test_a_list_of_pipelines_is_concatenated(read):
    assert_gives(read([read([1]).map(str), read([2, 3])]), ["1", 2, 3])


@pytest.mark.long
def test_take_can_be_repeated_on_infinite_generator(read):
    numbers = read(itertools.count())
    assert numbers.filter(lambda n: n % 1000 == 0).take(3) == [0, 1000, 2000]
    assert read(["first"]).concat(numbers).take(3) == ["first", 0, 1]


def test_rereading_failed_generator_raises_instead_of_returning_fewer_items(read):
    pipeline = read(1 // n for n in (1, 0))
    with pytest.raises((InputError, ZeroDivisionError)):
        pipeline.collect()
    with pytest.raises(InputError, match="can be read only once"):
        pipeline.collect()


def test_invalid_or_missing_input_raises(read, tmp_path):
    with pytest.raises(InputTypeError):
        read(5).collect()
    with pytest.raises(InputMissingError):
        read(tmp_path / "missing.txt").take(1)
