"""A handle includes the counters and bad records of its upstream jobs."""

import warnings

import pytest

from map_reduce import Options, counter
from map_reduce.errors import MapReduceWarning

pytestmark = pytest.mark.long

SKIP = Options(on_bad_record="skip")


def parse(text):
    number = int(text)
    counter("parsed").add()
    return number


def invert(number):
    inverse = 1 / number
    counter("inverted").add()
    return inverse


@pytest.mark.parametrize(
    "cut",
    [
        lambda numbers: numbers.persist(),
        lambda numbers: numbers.limit(5),
        lambda numbers: numbers.persist().limit(5),
        lambda numbers: numbers.limit(5).persist(),
        lambda numbers: numbers.persist().map(abs).persist(),
        lambda numbers: numbers.persist().sort().persist().limit(5),
    ],
)
def test_handle_includes_counters_and_bad_records_of_upstream_jobs(read, tmp_path, cut):
    numbers = cut(read(["0", "x", "2"], options=SKIP).map(parse))
    with pytest.warns(MapReduceWarning) as caught:  # noqa: PT031  each job warns
        run = numbers.map(invert).start()
        assert run.result() == [0.5]
    assert ["1 bad record was skipped" in str(one.message) for one in caught] == [True, True]
    assert run.counters == {"inverted": 1, "parsed": 2}
    assert run.skipped_total == run.save_bad_records(tmp_path / "bad.jsonl") == 2
    for records in (run.skipped, run.bad_records()):
        assert [bad.error.partition(":")[0] for bad in records] == [
            "ValueError",
            "ZeroDivisionError",
        ]


def test_counters_of_persisted_steps_are_reported_only_by_first_action(read):
    numbers = read(["1", "x"], options=SKIP).map(parse).persist()
    with pytest.warns(MapReduceWarning):
        first = numbers.start()
    with warnings.catch_warnings():
        warnings.simplefilter("error", MapReduceWarning)
        second = numbers.start()
        assert first.result() == second.result() == [1]
    numbers.release()
    assert (first.counters, len([*first.bad_records()])) == ({"parsed": 1}, 1)
    assert (second.counters, second.skipped_total, [*second.bad_records()]) == ({}, 0, [])
