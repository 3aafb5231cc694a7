"""Jobs that read other jobs' results or a dataset, compared with a sequential run."""

import gzip
import threading
import weakref

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from sequential import comparable, run_sequentially
from waiting import eventually

from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import JobError, JobLostError, UserCodeError

WAIT_S = 60


def words(number, line):
    return [(word, (number, word)) for word in line.split()]


def spell(word, places):
    return word, sorted(places)


def letters(word, spelt):
    return [(letter, (word, len(spelt[1]))) for letter in sorted(set(word))]


def listed(letter, found):
    return sorted(found)


def padded(number, line):
    return [(f"{number}-{word}", "x" * 400 + word) for word in line.split()]


def joined(key, values):
    return "".join(values)


def by_length(key, value):
    return [(len(key), value[400:])]


def pairs(number, item):
    return [(number, item)]


def len_of(number, items):
    return len(items)


LINES = [f"{word} {number % 7}" for number, word in enumerate(["some", "words", "of", "text"] * 60)]


@pytest.mark.long
@settings(max_examples=10)
@given(st.lists(st.sampled_from(["a b", "", "cab", "b b b", "ä"]), max_size=30))
def test_second_job_reads_first_jobs_results(inline_server, lines):
    first = run_sequentially(enumerate(lines), words, spell)
    expected = run_sequentially(first.items(), letters, listed)
    job = inline_server.startup(lines, words, spell)
    second = inline_server.startup(job, letters, listed)
    assert comparable(second.result(WAIT_S)) == comparable(expected)
    assert comparable(job.result(WAIT_S)) == comparable(first)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
def test_results_stored_in_blocks_are_readable_on_any_ring_size(ring_of, size):
    expected = run_sequentially(enumerate(LINES * 10), padded, joined)
    again = run_sequentially(expected.items(), by_length, lambda key, found: sorted(found))
    server = on(ring_of(size))
    first = server.startup(LINES * 10, padded, joined)
    second = server.startup(first, by_length, lambda key, found: sorted(found))
    assert comparable(second.result(WAIT_S)) == comparable(again)
    assert second.explain().input_bytes > 400 * 2400
    # Measure a small job as a baseline, because a chained job's stored code includes the classes of
    # all earlier jobs in this process.
    one_word = server.startup(["word"], padded, joined)
    small = server.startup(one_word, by_length, lambda key, found: sorted(found))
    small.result(WAIT_S)
    added_bytes = second.report.stored_bytes - small.report.stored_bytes
    assert added_bytes < 100_000, "the first one's blocks are not counted again"
    # Results that were already fetched are uploaded again, in the order in which they were fetched.
    fetched = first.result(WAIT_S)
    assert comparable(fetched) == comparable(expected)
    third = server.startup(first, by_length, lambda key, found: found)
    direct = server.startup(fetched, by_length, lambda key, found: found)
    assert third.result(WAIT_S) == direct.result(WAIT_S)


def on(access):
    """Return a ``ServerInterface`` for an in-memory ring, which has no address to connect to."""
    server = ServerInterface.__new__(ServerInterface)
    server._session, server._progress, server._last = access, False, None
    server._lock, server._started = threading.Lock(), weakref.WeakSet()
    return server


def test_value_order_follows_first_jobs_result_order(server):
    first = server.startup(LINES, words, lambda word, places: len(places))
    second = server.startup(first, lambda key, count: [("all", (key, count))], lambda _, all: all)
    order = second.result(WAIT_S)["all"]
    assert order == list(first.result(WAIT_S).items())


@pytest.mark.long
def test_multiple_inputs_are_read_in_order(server, tmp_path):
    (tmp_path / "b.txt").write_text("from a file\n")
    counts = server.startup(["x y", "x"], lambda n, line: [(w, 1) for w in line.split()], count)
    with server.dataset({"x": "letter"}) as names:
        job = server.startup(
            [names, counts, ["an item"], str(tmp_path / "b.txt")],
            lambda key, value: [("seen", (key, value))],
            lambda _, seen: seen,
        )
        seen = job.result(WAIT_S)["seen"]
    assert seen[0] == ("x", "letter")
    assert sorted(seen[1:3]) == [("x", 2), ("y", 1)]
    assert seen[3:] == [(0, "an item"), (0, "from a file")]


def count(key, ones):
    return len(ones)


@pytest.mark.long
def test_dataset_gives_same_records_as_its_source(server, tmp_path):
    text = "".join(f"{line}\n" for line in LINES)
    (tmp_path / "a.txt").write_text(text)
    (tmp_path / "b.gz").write_bytes(gzip.compress(text.encode()))
    for data in (
        LINES,
        dict(zip("abc", LINES, strict=False)),
        [[number, [line]] for number, line in enumerate(LINES)],
        tmp_path / "a.txt",
        [tmp_path / "a.txt", tmp_path / "b.gz"],
        iter(LINES),
        [],
    ):
        kept = list(data) if isinstance(data, type(iter([]))) else data
        with server.dataset(kept) as dataset:
            for _ in range(2):
                job = server.startup(dataset, everything, lambda _, found: found)
                direct = server.startup(kept, everything, lambda _, found: found)
                assert job.result(WAIT_S) == direct.result(WAIT_S)
    with pytest.raises(JobError, match="released"):
        server.startup(dataset, everything, count)


def everything(key, value):
    return [("all", (key, value))]


def spoil(key, value):
    value.append(key)
    return [(key, list(value))]


@pytest.mark.long
def test_dataset_of_equal_items_keeps_every_item(server):
    """The dataset's blocks have identical bytes, but represent items with different indexes."""
    with server.dataset([0] * 3000) as stored:
        for _ in range(2):
            found = server.startup(stored, pairs, len_of).result(WAIT_S)
            assert found == dict.fromkeys(range(3000), 1)


@pytest.mark.long
def test_mutation_by_map_function_does_not_affect_next_job(server):
    with server.dataset([[number] for number in range(1000)]) as dataset:
        for _ in range(3):
            job = server.startup(dataset, spoil, lambda key, values: values)
            assert job.result(WAIT_S) == {n: [[n, n]] for n in range(1000)}


def test_released_job_is_deleted_after_dependent_job_finishes(server, tmp_path):
    def when_open(key, value):
        eventually((tmp_path / "gate").exists)
        return [(len(key), 1)]

    first = server.startup(LINES, words, spell)
    first.wait(WAIT_S)
    second = server.startup(first, when_open, count)
    first.release()
    is_kept = first.id in ids(server)
    (tmp_path / "gate").touch()
    assert is_kept
    assert sum(second.result(WAIT_S).values()) == len(
        run_sequentially(enumerate(LINES), words, spell)
    )
    eventually(lambda: first.id not in ids(server))
    with pytest.raises((JobError, JobLostError)):
        server.startup(first, pairs, count)


def ids(server):
    return {info.id for info in server.jobs()}


@pytest.mark.long
def test_first_jobs_failure_is_raised_when_second_job_starts(server):
    first = server.startup([1], lambda key, item: 1 / 0, count)
    with pytest.raises(ZeroDivisionError):
        server.startup(first, pairs, count)
    with server.dataset([1]) as dataset:
        job = server.startup(dataset, lambda key, item: 1 / 0, count)
        with pytest.raises(UserCodeError):
            job.result(WAIT_S)
        assert server.startup(dataset, lambda key, item: [(key, item)], count).result() == {0: 1}
