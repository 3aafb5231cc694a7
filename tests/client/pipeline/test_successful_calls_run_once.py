"""A call that has succeeded is not repeated, even if its result is rejected or another fails."""

from collections import Counter
from functools import partial

import pytest
from waiting import eventually, take_time

from map_reduce import Options, Retry, ServerInterface
from map_reduce.errors import BadRecordsError, MapReduceError
from map_reduce.execution.calls.dispatcher import SETTLE_S_MAX

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore::UserWarning")]

ROWS = [{"id": number, "group": number // 4, "unused": "x"} for number in range(16)]
RETRY = Retry(3, backoff_s=0.001)


def insert(log, ids):
    with log.open("a") as file:
        file.write("".join(f"{number}\n" for number in ids))


def count_inserts(log):
    return Counter(map(int, log.read_text().split()))


def insert_ids(log, wrong, ids):
    insert(log, ids)
    return wrong if 5 in ids else ids


def insert_rows(log, wrong, rows):
    return insert_ids(log, wrong, [row["id"] for row in rows])


STEPS = {
    "batches": lambda rows, f: rows.map_batches(f, 4),
    "retried batches": lambda rows, f: rows.map_batches(f, 4, retry=RETRY),
    "per_item": lambda rows, f: rows.map_batches(f, 4, per_item=True, retry=RETRY),
    "dedupe": lambda rows, f: rows.map_batches(f, 4, dedupe=True, retry=RETRY),
    "column": lambda rows, f: rows.with_column(
        "n", partial(insert_ids, *f.args), "id", batch_size=4, retry=RETRY
    ),
    "groups": lambda rows, f: rows.map_groups("group", f),
    "flat_map": lambda rows, f: rows.flat_map(lambda row: f([row])),
    "retried flat_map": lambda rows, f: rows.flat_map(lambda row: f([row]), retry=RETRY),
}


@pytest.mark.parametrize("seed", [None, 1])
@pytest.mark.parametrize("on_bad_record", ["fail", "skip"])
@pytest.mark.parametrize("wrong", [4, None, "No such file or directory"])
@pytest.mark.parametrize("name", STEPS)
def test_result_of_wrong_shape_is_not_computed_again(
    read, name, wrong, on_bad_record, seed, tmp_path
):
    log = tmp_path / "log"
    rows = read(ROWS, options=Options(on_bad_record=on_bad_record, seed=seed))
    run = STEPS[name](rows, partial(insert_rows, log, wrong)).collect
    if on_bad_record == "fail" or name == "batches":
        with pytest.raises(MapReduceError, match="the function returned"):
            run()
    else:
        assert len(run()) == (15 if "flat_map" in name else 12)
    assert set(count_inserts(log).values()) == {1}


@pytest.mark.parametrize("name", ["per_item", "dedupe", "column"])
def test_wrong_number_of_results_is_not_retried(read, name, tmp_path):
    log = tmp_path / "log"
    with pytest.raises(MapReduceError, match="one result for each item"):
        STEPS[name](read(ROWS), partial(insert_rows, log, [1])).collect()
    assert set(count_inserts(log).values()) == {1}


@pytest.mark.parametrize("per_item", [False, True])
def test_slow_batch_is_not_sent_again_after_another_has_failed_its_task(per_item, tmp_path):
    log = tmp_path / "log"
    failed = tmp_path / "failed"

    def send(numbers):
        if 0 in numbers and not failed.exists():
            eventually(log.exists)
            failed.touch()
            raise FileNotFoundError(2, "No such file or directory")
        insert(log, numbers)
        if 4 in numbers:
            take_time(SETTLE_S_MAX + 1)
        return numbers

    with ServerInterface("embedded", slots=1, quiet=True) as server:
        sent = server.read(range(8)).map_batches(send, 4, per_item=per_item, concurrency=2)
        assert sent.collect() == [*range(8)]
    assert count_inserts(log) == Counter(range(8))


def fail_first_batch(numbers):
    if 0 in numbers:
        raise ValueError("the batch is rejected")
    return numbers


FAILING_BATCHES = {
    "whole": lambda numbers: numbers.map_batches(fail_first_batch, 8, retry=1),
    "calls_max": lambda numbers: numbers.map_batches(
        fail_first_batch, 8, per_item=True, calls_max=9
    ),
    "wrong shape": lambda numbers: numbers.map_batches(
        lambda batch: 8 if 0 in batch else batch, 8, retry=1
    ),
}


@pytest.mark.parametrize("name", FAILING_BATCHES)
@pytest.mark.parametrize(("too_low", "enough"), [("skip:7", "skip:8"), ("skip:79%", "skip:80%")])
def test_failed_batch_counts_by_its_items(read, name, too_low, enough):
    def start(limit):
        return FAILING_BATCHES[name](read(range(10), options=Options(on_bad_record=limit))).start()

    with pytest.raises(BadRecordsError):
        start(too_low).result()
    run = start(enough)
    with pytest.warns(UserWarning, match="8 bad records"):
        assert run.result() == [8, 9]
    assert run.skipped_total == 8
    assert [bad.record for bad in run.bad_records()] == [[*range(8)]]
