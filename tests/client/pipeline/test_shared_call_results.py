"""A run warns once if duplicate items share a cached result."""

import uuid
import warnings
from contextlib import contextmanager

import pytest
from expected_warnings import may_start_over

from map_reduce import Cache, Options
from map_reduce.errors import CallLimitError, MapReduceWarning

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("error:.*equal items"),
    pytest.mark.workers,
]


@pytest.fixture
def cached():
    return Options(cache=Cache(values=uuid.uuid4().hex))


def ask(question):
    return uuid.uuid4().hex


def ask_all(questions):
    return [*map(ask, questions)]


@contextmanager
def one_warning(step="map(ask)"):
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always", MapReduceWarning)
        yield
    (text,) = (str(warning.message) for warning in said)
    assert all(part in text for part in (step, "equal items", "(prompt, n)", "dedupe=True"))


def test_shared_result_warning_is_repeated_when_stage_is_cached(read, cached):
    questions = read(["Name a colour."] * 100, options=cached)
    with pytest.raises(CallLimitError):
        questions.map(ask, concurrency=4, calls_max=10).collect()
    answers = questions.map(ask, concurrency=4, calls_max=0).count_by().sort()
    for is_reused in False, True:
        with one_warning():
            run = answers.start()
            assert len(run.result()) == 10
        assert ("reused stages 1, 2" in run.report.cache) == is_reused
    assert len(set(questions.map(ask, dedupe=True, calls_max=0).collect())) == 1


@pytest.mark.slow
def test_warning_is_issued_if_duplicates_outnumber_cached_results(read, cached):
    def vote(times):
        return read(["a", "b"], options=cached).flat_map(lambda q: [q] * times).map(ask, retry=2)

    vote(1).collect()
    with one_warning():
        assert len(set(vote(5).collect())) == 2
    with one_warning():
        assert vote(5).filter(lambda answer: False).take(1) == []


@may_start_over
def test_duplicate_items_in_different_tasks_warn(read, cached):
    def answer(items):
        return read(items, options=cached).map(ask, concurrency=4).collect()

    first = answer([*range(100)])
    assert answer([*range(100)][::-1]) == first[::-1]
    with one_warning():
        assert answer([*range(100), 0]) == [*first, first[0]]


def test_duplicate_items_from_one_record_get_separate_cached_results(read, cached):
    answers = read(["a"], options=cached).flat_map(lambda q: [q] * 100).map(ask, concurrency=4)
    first = answers.collect()
    assert answers.collect() == first
    assert len(set(first)) == 100


def test_loop_warns_once_if_duplicate_items_share_cached_result(server, cached):
    samples = [*server.map(ask, "aa", options=cached, retry=2)]
    assert len(set(samples)) == 2
    assert [*server.map(ask, iter("aa"), options=cached, retry=2)] == samples
    with one_warning():
        assert set(server.map(ask, iter("aaaa"), options=cached, retry=2)) == set(samples)


@pytest.mark.parametrize("per_item", [False, True])
@may_start_over
def test_map_batches_warns_if_duplicates_share_cached_results(read, cached, per_item):
    def answer(count):
        questions = read(["a"] * count, options=cached)
        return questions.map_batches(ask_all, size=2, per_item=per_item, retry=2).collect()

    answer(2)
    with one_warning("map_batches(ask_all)"):
        assert len(set(answer(6))) == 2
