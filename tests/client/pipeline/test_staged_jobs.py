"""``startup`` jobs with call limits on their map function behave like other jobs."""

import asyncio
import sys

import pytest
from expected_warnings import warns_of_skipped
from waiting import eventually

from map_reduce import JobHandle, Options, ServerInterface, origin, reducers
from map_reduce.errors import (
    BadKeyError,
    BadPairError,
    FunctionError,
    MapError,
    ReduceError,
)
from map_reduce.testing import sequential, simulate

pytestmark = pytest.mark.workers

LIMITED = Options(concurrency=4)
LINES = ["b a", "", "c a b", "a"]


def words(number, line):
    return [(word, number) for word in line.split()]


async def async_words(number, line):
    await asyncio.sleep(0)
    return words(number, line)


async def yielded_words(number, line):
    for pair in words(number, line):
        yield pair


def total(key, values):
    return sum(values)


@pytest.mark.long
@pytest.mark.parametrize(
    ("map", "functions", "keywords"),
    [
        (async_words, (lambda key, values: values,), {"sort_values": lambda value: -value}),
        (yielded_words, (reducers.count,), {}),
        (async_words, (total, total), {}),
        (async_words, ({"n": reducers.count, "most": reducers.max},), {"sort": True}),
    ],
)
def test_results_match_sequential_run(server, map, functions, keywords):
    expected = sequential(LINES, words, *functions, **keywords)
    assert server.startup(LINES, map, *functions, **keywords).result() == expected
    assert sequential(LINES, map, *functions, **keywords) == expected


@pytest.mark.long
def test_simulator_accepts_async_map():
    assert simulate(LINES, async_words, total, seeds=[1]).result == {"a": 5, "b": 2, "c": 2}


@pytest.mark.long
def test_job_progress_hides_stages_and_counts_each_record_once(server):
    job = server.startup(LINES, async_words, total)
    job.wait()
    assert type(server.attach(job.id)) is JobHandle
    assert (job.progress.stages, job.progress.records, job.name) == ((), 4, "async_words")


@pytest.mark.long
def test_job_messages_do_not_mention_stages(capsys, monkeypatch):
    monkeypatch.setenv("MAP_REDUCE_TRACEBACK", "full")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)

    def fail(key, line):
        print(line)
        raise ValueError

    raises = pytest.raises(MapError, match=r"on node \S+ map task 0, attempt 1")
    with ServerInterface("embedded", slots=1) as server, raises:
        server.startup(["a"], fail, total, options=LIMITED).result()
    assert "[map 0] a" in capsys.readouterr().out


@pytest.mark.long
def test_progress_shows_the_calls(server):
    async def wait(key, line):
        await asyncio.Event().wait()

    job = server.startup(LINES, wait, total)
    try:
        eventually(lambda: (calls := job.progress.calls) and calls.in_flight)
    finally:
        job.cancel()


@pytest.mark.long
def test_sorted_job_calls_map_once_per_record(server, calls):
    spread = calls.wrap("map", lambda _, number: [(number * 7 % 300, "x" * 5000)])
    job = server.startup(range(300), spread, reducers.count, sort=True, options=LIMITED)
    assert list(job.result()) == list(range(300))
    assert calls.count("map") == 300


@pytest.mark.long
def test_workers_write_the_files(server, tmp_path):
    job = server.startup(LINES, async_words, total, sort=True, save_as="text")
    assert "".join(path.read_text() for path in job.save(tmp_path / "out")) == "a\t5\nb\t2\nc\t2\n"


@pytest.mark.long
def test_map_gets_keys_and_origins(server, letters):
    job = server.startup(letters, lambda n, _: [(n, origin())], reducers.first, options=LIMITED)
    assert job.result() == {n: (str(letters), n) for n in range(3)}
    chained = server.startup({"k": "a"}, async_words, reducers.first)
    assert server.startup(chained, async_words, reducers.first).result() == {"k": "a"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("result", "kind", "says"),
    [
        (lambda: 1 / 0, MapError, "ZeroDivisionError"),
        (lambda: None, BadPairError, "did you forget return"),
        (lambda: ["ab"], BadPairError, "instead of a (key, value) pair"),
        (lambda: [([], 1)], BadKeyError, "use a tuple"),
    ],
)
def test_errors_name_their_record(server, letters, result, kind, says):
    job = server.startup(letters, lambda _, x: result() if x == "b" else [], total, options=LIMITED)
    with pytest.raises(kind) as raised:
        job.result()
    assert says in str(raised.value)
    assert f"in map, at line 2 of {letters}: 'b'" in str(raised.value)


@pytest.mark.long
def test_bad_records_are_skipped_and_can_be_replayed(server):
    async def parse(key, text):
        return [(key, int(text))] if text else [([], 0)]

    options = Options(on_bad_record="skip:2")
    job = server.startup({"a": "1", "b": "two", "c": ""}, parse, total, options=options)
    with warns_of_skipped("2 bad records"):
        assert job.result() == {"a": 1}
    assert [(bad.where, bad.record) for bad in job.skipped] == [
        ("key 'b'", "'two'"),
        ("key 'c'", "''"),
    ]
    with pytest.raises(ValueError, match="'two'"):
        job.replay()


@pytest.mark.long
def test_bad_records_report_original_keys_and_values(server):
    options = Options(on_bad_record="skip:50%", retry=1)
    job = server.startup(["1", "x"], lambda _, text: [(0, int(text))], total, options=options)
    with warns_of_skipped("1 bad record"):
        assert job.result() == {0: 1}
    assert [(bad.key, bad.record) for bad in job.bad_records()] == [(1, "x")]


@pytest.mark.long
def test_a_failed_reduce_can_be_replayed(server):
    job = server.startup(LINES, async_words, lambda key, values: 1 / 0)
    with pytest.raises(ReduceError, match="in reduce, at key"):
        job.result()
    with pytest.raises(ZeroDivisionError):
        job.replay()


@pytest.mark.long
def test_an_estimate_makes_few_calls(server, calls):
    map = calls.wrap("map", words)
    text = str(server.explain(["a"] * 6000, map, total, options=Options(rate="100/s")))
    assert calls.count("map") == 8
    assert "map was called for 8 of them" in text
    assert "(about 6,000); at its rate they take at least" in text


def test_only_map_can_be_async(server):
    with pytest.raises(FunctionError, match="reduce is an async function"):
        server.startup(LINES, words, async_words)
