"""An aborted transaction costs only its own record, even if the function raises its own errors."""

import functools
import threading
from collections import Counter
from functools import partial

import pytest

from map_reduce import Options, ServerInterface, per_worker

duckdb = pytest.importorskip("duckdb")

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore::UserWarning")]

NUMBERS = range(30)
BAD = (7, 8)
GOOD = [number for number in NUMBERS if number not in BAD]
SKIP = Options(on_bad_record="skip")


class WebError(Exception):
    status_code = 500


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded", slots=1, quiet=True) as server:
        yield server


def open_database():
    connection = duckdb.connect(config={"threads": 1})
    connection.begin()
    return connection, threading.Lock()


def make_function(keep, style, log):
    """Return a function that aborts its transaction at each bad number, and logs its calls."""
    database = keep(open_database)

    def convert(number):
        with log.open("a") as file:
            file.write(f"{number}\n")
        connection, lock = database()
        text = "unknown" if number in BAD else str(number)
        with lock:
            for _ in range(2):
                try:
                    return connection.execute("select ?::integer", [text]).fetchone()[0]
                except duckdb.Error as error:
                    if style == "status":
                        raise WebError("the lookup failed") from error
                    message = str(error)
            if style == "rollback":
                connection.rollback()
                connection.begin()
        raise RuntimeError(f"the query failed twice: {message}")

    return convert


def run_loop(server, function, **limits):
    return [*server.map(function, NUMBERS, options=SKIP, **limits)]


def run_step(server, function, **limits):
    return server.read(NUMBERS, options=SKIP).map(function, **limits).collect()


def run_batches(server, function):
    numbers = server.read(NUMBERS, options=SKIP)
    return numbers.map_batches(lambda batch: [*map(function, batch)], 4).collect()


def keep_in_closure(function):
    kept = []

    def get():
        if not kept:
            kept.append(function())
        return kept[0]

    return get


RUNS = {
    "loop": run_loop,
    "step": run_step,
    "batches": run_batches,
    "concurrent step": partial(run_step, concurrency=4),
    "loop with calls_max": partial(run_loop, concurrency=1, calls_max=40),
}


@pytest.mark.parametrize(
    ("keep", "style", "name"),
    [
        (functools.cache, "text", "loop"),
        (functools.cache, "text", "concurrent step"),
        (keep_in_closure, "text", "step"),
        (keep_in_closure, "text", "batches"),
        (per_worker, "text", "loop with calls_max"),
        (per_worker, "status", "step"),
    ],
)
def test_aborted_transaction_costs_only_its_record(server, tmp_path, keep, style, name):
    assert RUNS[name](server, make_function(keep, style, tmp_path / "log")) == GOOD


@pytest.mark.parametrize(
    ("keep", "style", "name"),
    [
        (functools.cache, "rollback", "loop"),
        (functools.cache, "rollback", "loop with calls_max"),
        (lambda function: function, "text", "step"),
    ],
)
def test_transaction_that_ends_with_its_call_costs_no_call(server, tmp_path, keep, style, name):
    log = tmp_path / "log"
    assert RUNS[name](server, make_function(keep, style, log)) == GOOD
    assert Counter(map(int, log.read_text().split())) == Counter(NUMBERS)


def restart_transaction(connection):
    connection.rollback()
    connection.begin()


def restart_transaction_in_sql(connection):
    connection.execute("rollback")
    connection.execute("begin")


@pytest.mark.parametrize("name", ["loop", "step", "loop with calls_max"])
@pytest.mark.parametrize("restart", [restart_transaction, restart_transaction_in_sql])
def test_rollback_at_start_of_next_call_costs_no_call(server, tmp_path, restart, name):
    log = tmp_path / "log"
    database = functools.cache(open_database)
    convert = make_function(lambda _: database, "text", log)

    def restart_and_convert(number):
        if number:
            restart(database()[0])
        return convert(number)

    assert RUNS[name](server, restart_and_convert) == GOOD
    assert Counter(map(int, log.read_text().split())) == Counter(NUMBERS)


def test_record_that_rolls_back_after_it_meets_aborted_transaction_is_not_blamed(server, tmp_path):
    database = functools.cache(open_database)
    convert = make_function(lambda _: database, "text", tmp_path / "log")

    def probe_and_convert(number):
        connection, _ = database()
        try:
            connection.execute("select 1")
        except duckdb.Error:
            restart_transaction(connection)
            raise
        return convert(number)

    assert run_step(server, probe_and_convert) == GOOD
