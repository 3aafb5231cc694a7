"""With ``per_item``, only a batch's bad items are skipped, and an outage adds few calls."""

import json
import threading

import pytest

from map_reduce import Options, Retry, counter
from map_reduce.errors import BadRecordsError, MapError

pytestmark = pytest.mark.filterwarnings("ignore::map_reduce.errors.MapReduceWarning")

NUMBERS = list(range(64))


@pytest.fixture
def sent(tmp_path):
    """Return a function that lists the batches sent in the most recent run."""
    return lambda: [json.loads(line) for line in (tmp_path / "sent").read_text().splitlines()]


@pytest.fixture
def embed(read, tmp_path):
    """Return a factory for a step that raises for any batch that contains a bad number."""
    log = tmp_path / "sent"

    def build(bad, limit="skip", *, error=ValueError, size=16, cache=False, seed=None, **arguments):
        def copy(batch):
            with open(log, "a") as file:
                file.write(json.dumps(batch) + "\n")
            counter("items").add(len(batch))
            if any(number in bad for number in batch):
                raise error("refused")
            return batch

        log.write_text("")
        items = read(NUMBERS, options=Options(on_bad_record=limit, cache=cache, seed=seed))
        return items.map_batches(copy, size, per_item=True, **arguments)

    return build


@pytest.mark.long
@pytest.mark.parametrize(
    "arguments",
    [
        pytest.param({}, id="plain"),
        pytest.param({"seed": 1}, id="seed"),
        pytest.param({"dedupe": True}, id="dedupe"),
        pytest.param(
            {"concurrency": 4}, id="workers", marks=[pytest.mark.workers, pytest.mark.long]
        ),
    ],
)
def test_each_bad_item_of_batch_counts_toward_limit(embed, arguments):
    bad = [0, 5, 6, 63]
    good = [number for number in NUMBERS if number not in bad]
    with pytest.raises(BadRecordsError):
        embed(bad, "skip:3", **arguments).collect()
    step = embed(bad, "skip:4", **arguments)
    job = step.start()
    assert list(job.result()) == good
    assert job.counters["items"] == 60
    assert [skipped.record for skipped in job.bad_records()] == [[number] for number in bad]
    assert step.take(40) == good[:40]


@pytest.mark.long
@pytest.mark.parametrize("dedupe", [False, True])
def test_percentage_limit_counts_items_not_batches(embed, dedupe):
    assert len(embed([1, 20, 40], "skip:5%", dedupe=dedupe).collect()) == 61
    with pytest.raises(BadRecordsError, match=r"6\.25 %"):
        embed([1, 2, 20, 40], "skip:5%", dedupe=dedupe).collect()


@pytest.mark.long
def test_a_second_run_sends_only_the_bad_item(embed, sent):
    first = embed([21], cache=True).collect()
    assert len(first) == 63
    assert embed([21], cache=True).collect() == first
    assert sent() == [[21]]


def test_isolated_bad_item_is_not_retried(embed, sent):
    assert len(embed([21], retry=Retry(3, backoff_s=0)).collect()) == 63
    assert sent().count([21]) == 1


def wrap_lost_connection(text):
    error = RuntimeError(text)
    error.__cause__ = ConnectionRefusedError()
    return error


@pytest.mark.parametrize("error", [ConnectionError, wrap_lost_connection])
def test_outage_does_not_trigger_search_for_bad_items(embed, sent, error):
    assert embed(NUMBERS, error=error).collect() == []
    assert len(sent()) == 4


@pytest.mark.long
def test_outage_with_unknown_error_causes_few_extra_calls(embed, sent):
    assert embed(NUMBERS, size=2).collect() == []
    assert len(sent()) <= 32 + 8 + 32 / 4


def test_failed_batch_is_not_split_if_that_would_exceed_calls_max(embed):
    with pytest.warns(Warning, match="a batch of 16 items failed as a whole"):
        assert embed([1], calls_max=4).collect() == NUMBERS[16:]


def test_failed_batch_is_not_split_if_skipping_is_disabled(embed, sent):
    with pytest.raises(MapError):
        embed([1], "fail").collect()
    assert {*map(len, sent())} == {16}


def to_cents(orders):
    for order in orders:
        order["price"] *= 100
        if order["id"] in (0, 5, 6):
            raise ValueError("refused")
    return orders


@pytest.mark.parametrize(
    ("seed", "arguments"),
    [
        (None, {"per_item": True}),
        pytest.param(1, {}, marks=pytest.mark.long),
        pytest.param(1, {"per_item": True}, marks=pytest.mark.long),
        pytest.param(None, {"dedupe": True}, marks=pytest.mark.long),
        pytest.param(None, {"per_item": True, "concurrency": 4}, marks=pytest.mark.long),
    ],
)
def test_changes_of_failed_call_do_not_reach_the_results(read, seed, arguments):
    orders = [{"id": number, "price": 1} for number in range(24)]
    options = Options(on_bad_record="skip", seed=seed)
    step = read(orders, options=options).map_batches(to_cents, 4 if seed else 16, **arguments)
    assert step.collect() == [{"id": n, "price": 100} for n in range(24) if n not in (0, 5, 6)]


@pytest.mark.long
def test_changes_of_failed_call_do_not_reach_a_new_column(read):
    rows = [{"order": {"id": number, "price": 1}} for number in range(1, 9)]
    table = read(rows, options=Options(on_bad_record="skip"))
    converted = table.with_column("cents", to_cents, "order", batch_size=8).collect()
    assert [row["cents"]["price"] for row in converted] == [100] * 6


class Scan:
    """An item that can be pickled until it has been unpickled."""

    def __init__(self, number):
        self.number = number

    def __setstate__(self, state):
        vars(self).update(state, lock=threading.Lock())


@pytest.mark.long
def test_batch_is_searched_even_if_its_items_cannot_be_pickled_again(read):
    scans = read([1, 0, 2], options=Options(on_bad_record="skip")).map(Scan)
    step = scans.map_batches(lambda batch: [2 // scan.number for scan in batch], per_item=True)
    assert step.collect() == [2, 1]
