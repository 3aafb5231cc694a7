"""Results that are streamed or saved instead of being held in memory."""

from __future__ import annotations

import gc
import json
from hashlib import sha512

import pytest
from expected_warnings import warns_of_skipped
from pyarrow import parquet

from map_reduce import Options, ServerInterface, reducers
from map_reduce.client.results.folder import FolderDestination
from map_reduce.errors import (
    BadKeyError,
    ConfigError,
    JobError,
    OutputError,
    ReduceError,
    UserCodeError,
)
from map_reduce.writers.formats import TASK_FORMATS

pytestmark = pytest.mark.long

TEXT = [f"{n % 700} {n}" for n in range(5000)]


def fields(number, line):
    key, value = line.split()
    return [(int(key), value)]


def fields_as_text(number, line):
    return [tuple(line.split())]


def joined(key, values):
    return ",".join(values)


EXPECTED = {key: ",".join(str(n) for n in range(key, 5000, 700)) for key in range(700)}


@pytest.fixture(scope="module")
def server():
    with ServerInterface(slots=2, quiet=True, progress=False) as server:
        yield server


def test_stream_can_be_restarted_until_fully_consumed(server):
    job = server.startup(TEXT, fields, joined)
    begun = job.stream()
    assert next(begun)[0] in EXPECTED
    begun.close()
    assert dict(job.stream()) == EXPECTED
    with pytest.raises(JobError, match="released"):
        job.stream()


def test_stream_works_after_result_was_fetched(server):
    job = server.startup(TEXT[:100], fields, joined)
    results = job.result()
    assert dict(job.stream()) == results


def test_results_can_be_saved_again_after_an_error(server, tmp_path):
    job = server.startup(TEXT, fields, lambda key, values: 1j)
    with pytest.raises(OutputError, match="complex is not JSON"):
        job.save(tmp_path / "sets")
    assert len(job.save(tmp_path / "sets", format="text")) >= 1
    job = server.startup(TEXT, fields, joined)
    found = {}
    for path in job.save(tmp_path / "joined"):
        for line in path.read_text().splitlines():
            key, value = json.loads(line)
            found[key] = value
    assert found == EXPECTED


@pytest.mark.parametrize("save_as", ["", "text"])
def test_results_can_be_saved_again_after_failed_publish(server, tmp_path, monkeypatch, save_as):
    def fails(place):
        raise OutputError("the store is away")

    job = server.startup(["a 1"], fields_as_text, joined, save_as=save_as)
    with monkeypatch.context() as patch:
        patch.setattr(FolderDestination, "publish", fails)
        with pytest.raises(OutputError, match="away"):
            job.save(tmp_path / "out", "text")
    [path] = job.save(tmp_path / "out", "text")
    assert path.read_text() == "a\t1\n"


def test_stream_raises_job_failure(server):
    job = server.startup(TEXT, fields, lambda key, values: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        job.stream()


class Watched:
    """Unpickles to whether the garbage collector is enabled, or raises if ``fails`` is set."""

    def __init__(self, fails):
        self.fails = fails

    def __reduce__(self):
        return unpickled, (self.fails,)


def unpickled(fails):
    if fails:
        raise ValueError("it does not unpickle")
    return gc.isenabled()


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("collecting", [True, False])
def test_garbage_collector_state_is_restored_after_reading_results(server, fails, collecting):
    job = server.startup([1], lambda key, item: [(1, item)], lambda key, values: Watched(fails))
    job.wait()
    if not collecting:
        gc.disable()
    try:
        if fails:
            with pytest.raises(UserCodeError, match="it does not unpickle"):
                job.result()
        else:
            # The garbage collector is disabled while results are being unpickled.
            assert job.result() == {1: False}
        assert gc.isenabled() == collecting
    finally:
        gc.enable()


def together(paths):
    return b"".join(path.read_bytes() for path in paths)


@pytest.mark.slow
@pytest.mark.parametrize("format", TASK_FORMATS)
@pytest.mark.parametrize("total", [False, True], ids=["grouped", "added up"])
def test_files_written_by_tasks_match_files_written_by_client(server, tmp_path, format, total):
    def numbers(number, line):
        return [(int(line.split()[0]), number)]

    def summed(key, values):
        return sum(values)

    def listed(key, values):
        return [str(value) for value in values]

    reduce = listed if format == "lines" else (reducers.sum if total else summed)
    asked = {"sort": True, "combine": None if format == "lines" or not total else summed}
    by_tasks = server.startup(TEXT, numbers, reduce, save_as=format, **asked)
    again = server.attach(by_tasks.id)
    for reads in (by_tasks.result, by_tasks.stream, again.result, lambda: by_tasks.as_source()):
        with pytest.raises(JobError, match=f"wrote its results as {format}.*save"):
            reads()
    with pytest.raises(ConfigError, match=f"as {format}.*cannot be saved as pickle"):
        by_tasks.save(tmp_path / "tasks", "pickle")
    paths = by_tasks.save(tmp_path / "tasks")
    assert sorted((tmp_path / "tasks").iterdir()) == paths
    assert together(paths)
    client = server.startup(TEXT, numbers, reduce, **asked).save(tmp_path / "client", format)
    assert [path.name for path in paths] == [path.name for path in client]
    assert together(paths) == together(client)
    assert {path.stat().st_mode for path in paths} == {path.stat().st_mode for path in client}
    assert together(by_tasks.save(tmp_path / "again")) == together(paths)


def test_job_without_results_saves_no_content(server, tmp_path):
    job = server.startup(TEXT, lambda number, line: [], joined, save_as="text")
    assert "".join(path.read_text() for path in job.save(tmp_path / "none")) == ""


def test_unserializable_result_fails_with_its_key_or_is_skipped(server, tmp_path):
    def some(key, values):
        return 1j if key == 13 else key

    job = server.startup(TEXT, fields, some, save_as="jsonl")
    with pytest.raises(
        OutputError, match=r"complex is not JSON[^$]*in reduce, at key 13"
    ) as raised:
        job.save(tmp_path / "fails")
    assert isinstance(raised.value, ReduceError)
    assert not (tmp_path / "fails").exists()
    options = Options(on_bad_record="skip:1")
    job = server.startup(TEXT, fields, some, save_as="jsonl", options=options)
    with warns_of_skipped("1 key"):
        found = dict(map(json.loads, together(job.save(tmp_path / "skips")).splitlines()))
    assert found == {key: key for key in range(700) if key != 13}


def test_parquet_files_written_by_tasks_share_one_schema(server, tmp_path):
    def some(key, values):
        # Make the output too large to be sent inline.
        digest = sha512(str(key).encode()).hexdigest()
        return 1j if key == 13 else (key if key < 600 else key / 2, digest * 4)

    options = Options(on_bad_record="skip:1")
    job = server.startup(TEXT, fields, some, save_as="parquet", sort=True, options=options)
    with warns_of_skipped("1 key"):
        paths = job.save(tmp_path / "skips")
    assert {path.suffix for path in paths} == {".parquet"}
    assert len({parquet.read_schema(path) for path in paths}) == 1
    table = parquet.read_table(tmp_path / "skips")
    assert table["key"].to_pylist() == [key for key in range(700) if key != 13]
    assert table["value_0"].to_pylist() == [
        float(key) if key < 600 else key / 2 for key in range(700) if key != 13
    ]


def test_saved_files_are_independent_of_released_job(server, tmp_path):
    lines = [f"{number:07}" + "x" * 93 for number in range(30_000)]
    job = server.startup(
        lines, lambda number, line: [(line[:7], line)], lambda key, values: values,
        sort=True, save_as="lines",
    )  # fmt: skip
    paths = job.save(tmp_path / "out")
    job.release()
    assert len(paths) > 1
    for path in paths:
        # The files must be writable, and must not be hard links to shared data.
        with path.open("a") as file:
            file.write("more\n")
    kept = [line for line in together(paths).decode().splitlines() if line != "more"]
    assert kept == lines


def test_strings_with_lone_surrogates_are_still_written(server, tmp_path):
    def some(key, values):
        return "\udcff" if key == 5 else "\ud800" if key == 13 else "ü"

    job = server.startup(TEXT, fields, some, save_as="text")
    written = together(job.save(tmp_path / "texts"))
    assert written.count(b"\xc3\xbc\n") == 698
    assert b"5\t\xff\n" in written
    assert "13\t\ufffd\n".encode() in written


def total(key, values):
    return sum(values)


def test_sum_of_floats_and_ints_matches_sequential_sum(server):
    """A map task cannot know whether other splits contain floats, so it might have to be rerun."""
    numbers = [1e16, *[1] * 4000]
    job = server.startup(numbers, lambda at, number: [(at % 3, number)], total)
    expected = {key: sum(numbers[key::3]) for key in range(3)}
    assert job.result() == expected
    assert job.report.repeated > 0


def test_results_convert_to_arrow_and_pandas(server):
    job = server.startup(["b", "a", "b"], lambda index, item: [(item, 1)], reducers.sum, sort=True)
    assert job.to_arrow(["letter", "times"]).to_pydict() == {"letter": ["a", "b"], "times": [1, 2]}
    assert job.to_pandas()["value"].tolist() == [1, 2]
    with pytest.raises(ConfigError, match=r"2 columns \(key, value\)"):
        job.to_arrow(["letter"])


class Caseless(str):
    """A string whose case-insensitive equality is inconsistent with its ordering."""

    def __eq__(self, other):
        return self.lower() == other.lower()

    def __hash__(self):
        return hash(self.lower())


def test_equal_result_keys_raise_error_instead_of_being_lost(server):
    def letter(number, item):
        return [(Caseless("aAbB"[item % 4]), 1)]

    assert sum(server.startup(range(200), letter, reducers.sum).result().values()) == 200
    with pytest.raises(BadKeyError, match=r"results of job .* have a key that equals another"):
        server.startup(range(200), letter, lambda key, ones: sum(ones), sort=True).result()
