"""Faults of a real PostgreSQL, with real drivers. Run by scripts/suites/postgres."""

import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from pathlib import Path

import pytest
from postgres_clients import DRIVERS, connect, get_module_connection
from postgres_server import PostgresServer, needs_postgres, postgres  # noqa: F401  # a fixture
from waiting import eventually

from map_reduce import Options, Retry, ServerInterface, errors, per_worker

pytestmark = [
    pytest.mark.slow,
    pytest.mark.posix,
    needs_postgres,
    # The number of skipped rows, and so the warning, depends on timing.
    pytest.mark.filterwarnings("ignore::UserWarning"),
]

NUMBERS = range(60)
BAD = (0, 20, 21, 58)
FAULT_AT = 30
SKIP = Options(on_bad_record="skip")
KEPT = ("per_worker", "module")
HOLDERS = (*KEPT, "reconnecting")
"""What holds a worker's connection. Only a "reconnecting" function replaces a lost one."""


@pytest.fixture(scope="module")
def servers(local_cluster):
    with (
        ServerInterface("embedded", slots=2, quiet=True) as embedded,
        ServerInterface(str(local_cluster.nodes[0].address), quiet=True) as ring,
    ):
        yield {"embedded": embedded, "ring": ring}


def append(log, number):
    with log.open("a") as file:
        file.write(f"{number}\n")


def read_numbers(log):
    return [*map(int, log.read_text().split())] if log.exists() else []


@contextmanager
def locked(folder, *, is_shared):
    """Keep queries apart from a fault, so that only the intended calls meet an outage."""
    import fcntl

    with (folder / "lock").open("a") as file:
        fcntl.flock(file, fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX)
        yield


@dataclass
class Database:
    """The database of one test, and the folder in which its workers log their calls."""

    server: PostgresServer
    folder: Path

    def make_query(self, driver, holder):
        """Return a function that runs a statement on its worker's connection."""
        url = self.server.url
        settings = self.server.settings
        folder = self.folder

        def open_connection():
            query = connect(driver, url, settings)
            append(folder / "connections", 0)
            return query

        connection = per_worker(open_connection)

        @per_worker
        def pool():
            return {}

        def query_and_reconnect(statement):
            query = pool().get("query") or pool().setdefault("query", open_connection())
            try:
                return query(statement)
            except Exception:
                if pool().get("query") is query:
                    pool().pop("query", None)
                raise

        def query_module(statement):
            return get_module_connection(str(folder), open_connection)(statement)

        return {
            "per_worker": lambda statement: connection()(statement),
            "module": query_module,
            "reconnecting": query_and_reconnect,
        }[holder]

    def make_look_up(self, query):
        """Return a function that selects its number, and waits for the fault at ``FAULT_AT``."""
        folder = self.folder

        def look_up(number):
            if number == FAULT_AT and not (folder / "reached").exists():
                query("select 0")
                (folder / "reached").touch()
                eventually((folder / "injected").exists)
            try:
                with locked(folder, is_shared=True):
                    result = query(f"select {number}")
            except Exception:
                append(folder / "failures", number)
                raise
            append(folder / "successes", number)
            return result

        return look_up

    @contextmanager
    def injecting(self, fault):
        """Cause a fault once the run has reached ``FAULT_AT``.

        Yields a future for the number of connections that the run had opened by then.

        Args:
            fault: "termination" of all backends, a "restart" between two queries, or an
                "outage", which lasts until a row has failed three times.
        """
        folder = self.folder
        failures = folder / "failures"

        def await_unless_finished(condition):
            eventually(lambda: condition() or (folder / "finished").exists())

        def has_row_failed_thrice():
            return max(Counter(read_numbers(failures)).values(), default=0) >= 3

        def inject():
            await_unless_finished((folder / "reached").exists)
            with locked(folder, is_shared=False):
                connections = len(read_numbers(folder / "connections"))
                if fault == "termination":
                    self.server.terminate_connections()
                else:
                    self.server.stop()
                if fault == "restart":
                    self.server.start()
            (folder / "injected").touch()
            if fault == "outage":
                await_unless_finished(has_row_failed_thrice)
                self.server.start()
            return connections

        with ThreadPoolExecutor(1) as threads:
            connections = threads.submit(inject)
            # If the injection fails, the run must not wait for it.
            connections.add_done_callback(lambda _: (folder / "injected").touch())
            try:
                yield connections
            finally:
                (folder / "finished").touch()
        connections.result()
        assert read_numbers(failures)


@pytest.fixture
def database(postgres, tmp_path):  # noqa: F811
    return Database(postgres, tmp_path)


def run_loop(server, function, options=None, **limits):
    return [*server.map(function, NUMBERS, options=options, **limits)]


def run_step(server, function, options=None, **limits):
    return server.read(NUMBERS, options=options).map(function, **limits).collect()


def run_column(server, function, options=None, **limits):
    rows = server.read([{"a": number} for number in NUMBERS], options=options)
    rows = rows.with_column("b", function, "a", default=None, **limits).collect()
    assert len(rows) == len(NUMBERS)
    return [row["b"] for row in rows if row["b"] is not None]


def run_batches(server, function, options=None):
    numbers = server.read(NUMBERS, options=options)
    return numbers.map_batches(lambda batch: [*map(function, batch)], 8).collect()


def run_reduce(server, function, options=None):
    pairs = server.read(NUMBERS, options=options).map(lambda number: (number, 1))
    return sorted(dict(pairs.reduce_by_key(lambda key, _: function(key)).collect()).values())


def run_executor(server, function, options=None):
    with server.executor() as executor:
        futures = [executor.submit(function, number) for number in NUMBERS]
        return [future.result() for future in futures if future.exception() is None]


RETRY = Retry(attempts=3, backoff_s=0.001)
RUNS = {
    "loop": run_loop,
    "step": run_step,
    "column": run_column,
    "concurrent loop": partial(run_loop, concurrency=4),
    "concurrent step": partial(run_step, concurrency=4),
    "retried loop": partial(run_loop, retry=RETRY),
    "retried step": partial(run_step, retry=RETRY),
    "batches": run_batches,
    "reduce": run_reduce,
    "executor": run_executor,
}
SERIAL = ("loop", "step", "column")
CONCURRENT = ("concurrent loop", "concurrent step")
PLACES = ("embedded", "embedded", "ring")


def for_sample(count, **choices):
    """Parametrize a test by ``count`` fixed combinations, which use all choices equally often."""
    columns = []
    for name, values in choices.items():
        column = [*islice(cycle(values), count)]
        random.Random(name).shuffle(column)
        columns.append(column)
    return pytest.mark.parametrize(",".join(choices), sorted({*zip(*columns, strict=True)}))


@for_sample(
    15,
    driver=DRIVERS,
    holder=KEPT,
    name=[name for name in RUNS if name != "executor"],
    place=PLACES,
)
def test_aborted_transaction_costs_only_its_row(servers, database, driver, holder, name, place):
    query = database.make_query(driver, holder)

    def divide(number):
        return query(f"select {number} / {int(number not in BAD)}")

    results = RUNS[name](servers[place], divide, SKIP)
    assert results == [number for number in NUMBERS if number not in BAD]


@pytest.mark.parametrize(
    ("driver", "fault"),
    [
        *((driver, "1 / 0") for driver in DRIVERS),
        # The text of pg8000's error, "network error", does not say that the connection is closed.
        *((one, "pg_terminate_backend(pg_backend_pid())") for one in DRIVERS if one != "pg8000"),
    ],
)
def test_own_retry_loop_hides_no_unusable_connection(servers, database, driver, fault):
    query = database.make_query(driver, "module")

    def select(number):
        for _ in range(3):
            try:
                return query(f"select {fault if number in BAD else number}")
            except Exception as error:  # noqa: BLE001  each driver has its own classes
                message = repr(error)
        raise RuntimeError(f"the query failed three times: {message}")

    results = run_loop(servers["embedded"], select, SKIP)
    assert results == [number for number in NUMBERS if number not in BAD]


def check_retry(server, database, query, fault, run):
    with database.injecting(fault):
        assert run(server, database.make_look_up(query)) == [*NUMBERS]
    assert Counter(read_numbers(database.folder / "successes")) == Counter(NUMBERS)


@for_sample(15, driver=DRIVERS, holder=HOLDERS, name=("loop", "step", *CONCURRENT), place=PLACES)
def test_retry_survives_terminated_backend(servers, database, driver, holder, name, place):
    run = partial(RUNS[name], retry=RETRY)
    check_retry(servers[place], database, database.make_query(driver, holder), "termination", run)


@for_sample(5, driver=DRIVERS, holder=KEPT, name=("loop", "step"))
def test_retry_survives_restart(servers, database, driver, holder, name):
    run = partial(RUNS[name], options=Options(workers_per_node=1), retry=RETRY)
    check_retry(servers["embedded"], database, database.make_query(driver, holder), "restart", run)


@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("statement", ["select 1 / 0", "select * from missing"])
def test_rejected_statement_gets_only_calls_of_retry(servers, database, driver, statement):
    query = database.make_query(driver, "per_worker")
    log = database.folder / "calls"

    def call(number):
        append(log, number)
        return query(statement)

    with pytest.raises(Exception, match=r"abort|division by zero|does not exist"):
        list(servers["embedded"].map(call, [0], retry=RETRY))
    assert read_numbers(log) == [0] * RETRY.attempts


@for_sample(
    6, driver=DRIVERS, name=SERIAL + CONCURRENT, on_bad_record=("fail", "skip"), place=PLACES
)
def test_function_that_reconnects_loses_no_row_while_server_restarts(
    servers, database, driver, name, on_bad_record, place
):
    retry = Retry(attempts=100, backoff_s=0.01, backoff_s_max=0.5)
    run = partial(RUNS[name], options=Options(on_bad_record=on_bad_record), retry=retry)
    query = database.make_query(driver, "reconnecting")
    check_retry(servers[place], database, query, "outage", run)


def test_retry_replaces_module_level_connection_of_pg8000(servers, database):
    query = database.make_query("pg8000", "module")
    check_retry(servers["embedded"], database, query, "termination", partial(run_step, retry=RETRY))


def count_lost_rows(server, database, query, fault, run):
    """Return the number of rows that a fault costs, divided by the number of its connections."""
    with database.injecting(fault) as connections:
        results = run(server, database.make_look_up(query), SKIP)
    assert results == sorted({*results} & {*NUMBERS})
    return (len(NUMBERS) - len(results)) / connections.result()


@for_sample(
    12,
    driver=[driver for driver in DRIVERS if driver != "pg8000"],
    holder=HOLDERS,
    name=(*SERIAL, *CONCURRENT, "batches", "reduce"),
    fault=("termination", "restart"),
    place=PLACES,
)
def test_lost_connection_costs_at_most_one_row(
    servers, database, driver, holder, name, fault, place
):
    query = database.make_query(driver, holder)
    # Calls that share a connection fail together, and keep their worker if they reconnect.
    rows_max = 4 if holder == "reconnecting" and name in CONCURRENT else 1
    assert count_lost_rows(servers[place], database, query, fault, RUNS[name]) <= rows_max


@for_sample(3, holder=HOLDERS, name=SERIAL)
def test_lost_connection_of_pg8000_costs_at_most_three_rows(servers, database, holder, name):
    """Its error says only "network error", so the worker is replaced after consecutive ones."""
    query = database.make_query("pg8000", holder)
    assert count_lost_rows(servers["embedded"], database, query, "termination", RUNS[name]) <= 3


@for_sample(5, driver=DRIVERS, holder=KEPT, name=("loop", "step"))
def test_run_without_options_survives_restart(servers, database, driver, holder, name):
    look_up = database.make_look_up(database.make_query(driver, holder))
    with database.injecting("restart"):
        results = RUNS[name](servers["embedded"], look_up, Options(workers_per_node=1))
    assert results == [*NUMBERS]


@for_sample(6, driver=DRIVERS, name=(*SERIAL, *CONCURRENT, "executor"), place=PLACES)
def test_worker_broken_error_loses_no_row(servers, database, driver, name, place):
    query = database.make_query(driver, "module")

    def query_or_declare(statement):
        try:
            return query(statement)
        except Exception as error:
            raise errors.WorkerBrokenError("the database is gone") from error

    check_retry(servers[place], database, query_or_declare, "restart", RUNS[name])


@for_sample(5, driver=DRIVERS, place=PLACES)
def test_repeated_insert_reports_not_null_violation(servers, database, driver, place):
    database.server.execute(
        "drop table if exists customers;"
        "create table customers (id integer primary key, email text not null)"
    )
    query = database.make_query(driver, "per_worker")

    def insert(row):
        query("insert into customers values ({}, {})".format(*row))
        query("commit")

    rows = [(number, "null" if number == 437 else "'a@example.org'") for number in range(600)]
    with pytest.raises(Exception, match="violates not-null constraint") as raised:
        servers[place].read(rows).map(insert).count()
    assert "duplicate key" not in str(raised.value).splitlines()[0]
