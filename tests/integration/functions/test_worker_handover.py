"""``WorkerBrokenError`` and ``retry`` move a record's next call to a new worker."""

import os
import sqlite3
import threading
from collections import Counter
from contextlib import nullcontext
from functools import partial

import pytest
from waiting import eventually, take_time

from map_reduce import Options, Pool, Retry, ServerInterface, counter, per_worker
from map_reduce.errors import CallLimitError, MapError, WorkerBrokenError

pytestmark = [
    pytest.mark.long,
    # The cached tests share a server, and their functions have one name.
    pytest.mark.filterwarnings("ignore:.*starts over"),
]

NUMBERS = range(60)
SKIP = Options(on_bad_record="skip:5")
RETRY = Retry(attempts=2, backoff_s=0.001)


@per_worker
def device():
    return {}


def log_call(log, number):
    with log.open("a") as file:
        file.write(f"{number} {os.getpid()}\n")


def read_calls(log):
    return [tuple(map(int, line.split())) for line in log.read_text().splitlines()]


def count_calls(log):
    return Counter(number for number, _ in read_calls(log))


def make_function(log, name="", *, once=(), always=()):
    """Return a function that breaks its worker at some numbers, and logs its calls."""

    def function(number):
        # Only a call that was already in flight can run in a worker that is declared broken.
        assert "concurrent" in name or not device()
        log_call(log, number)
        if number in always or (number in once and count_calls(log)[number] == 1):
            device()["is_lost"] = True
            raise WorkerBrokenError("the device is lost") from OSError("no response")
        return number

    return function


def run_loop(server, function, options=None, **limits):
    return [*server.map(function, NUMBERS, options=options, **limits)]


def run_step(server, function, options=None, **limits):
    return server.read(NUMBERS, options=options).map(function, **limits).collect()


def run_chain(server, function, options=None):
    numbers = server.read(NUMBERS, options=options).filter(lambda _: True)
    return numbers.flat_map(lambda number: [function(number)]).map(int).sort().collect()


def run_batches(server, function, options=None, **limits):
    numbers = server.read(NUMBERS, options=options)
    return numbers.map_batches(lambda batch: [*map(function, batch)], 8, **limits).collect()


def run_after_flat_map(server, function, options=None):
    tens = server.read(NUMBERS[::10], options=options)
    return tens.flat_map(lambda first: range(first, first + 10)).map(function).collect()


def run_job(server, function, options=None):
    job = server.startup(NUMBERS, lambda _, n: [(function(n), 1)], lambda *_: 1, options=options)
    return sorted(job.result())


def run_reduce(server, function, options=None):
    pairs = server.read(NUMBERS, options=options).map(lambda number: (number, 1))
    return sorted(dict(pairs.reduce_by_key(lambda key, _: function(key)).collect()))


RUNS_THAT_KEEP_RESULTS = {
    "loop": run_loop,
    "step": run_step,
    "chain": run_chain,
    "retried loop": partial(run_loop, retry=RETRY),
    "retried step": partial(run_step, retry=RETRY),
    "concurrent loop": partial(run_loop, concurrency=8),
    "concurrent step": partial(run_step, concurrency=8),
}
RUNS = {
    **RUNS_THAT_KEEP_RESULTS,
    "batches": run_batches,
    "concurrent batches": partial(run_batches, per_item=True, concurrency=4),
    "job": run_job,
    "reduce": run_reduce,
}
OPTIONS = {
    "plain": None,
    "skipping": SKIP,
    "cached": Options(cache=True),
    "cached skipping": Options(cache=True, on_bad_record="skip:5"),
}


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("name", RUNS)
def test_record_that_breaks_one_worker_succeeds_in_new_one(server, name, options, tmp_path):
    log = tmp_path / "log"
    once = (0, 37, 59)
    assert RUNS[name](server, make_function(log, name, once=once), OPTIONS[options]) == [*NUMBERS]
    if name in RUNS_THAT_KEEP_RESULTS:
        assert count_calls(log) == Counter([*NUMBERS, *once])


@pytest.mark.parametrize("options", ["plain", "skipping"])
def test_record_with_several_items_is_repeated_without_duplicates(server, options, tmp_path):
    function = make_function(tmp_path / "log", once=[37])
    assert run_after_flat_map(server, function, OPTIONS[options]) == [*NUMBERS]


@pytest.mark.parametrize("name", RUNS)
def test_record_that_breaks_new_worker_too_fails_run(server, name, tmp_path):
    log = tmp_path / "log"
    with pytest.raises(WorkerBrokenError, match="the device is lost"):
        RUNS[name](server, make_function(log, name, always=[37]))
    assert count_calls(log)[37] == 2


@pytest.mark.parametrize("options", ["skipping", "cached skipping"])
@pytest.mark.parametrize("name", RUNS)
def test_record_that_breaks_new_worker_too_is_skipped(server, name, options, tmp_path):
    log = tmp_path / "log"
    bad = (0, 20, 21, 58)
    with pytest.warns(UserWarning, match=r"\b4 "):
        results = RUNS[name](server, make_function(log, name, always=bad), OPTIONS[options])
    assert results == [number for number in NUMBERS if number not in bad]
    if name in RUNS_THAT_KEEP_RESULTS:
        assert count_calls(log) == Counter([*NUMBERS, *bad])


@pytest.mark.parametrize("name", [*RUNS_THAT_KEEP_RESULTS, "job"])
def test_workers_that_wear_out_are_replaced_repeatedly(server, name):
    def function(number):
        state = device()
        state["calls"] = state.get("calls", 0) + 1
        if state["calls"] > 12:
            raise WorkerBrokenError("the session has expired")
        return number

    assert RUNS[name](server, function) == [*NUMBERS]


@pytest.mark.parametrize("options", ["plain", "skipping"])
@pytest.mark.parametrize("run", [run_loop, run_step])
def test_second_call_runs_in_process_without_earlier_calls(server, run, options, tmp_path):
    log = tmp_path / "log"
    run(server, make_function(log, once=[37]), OPTIONS[options])
    calls = read_calls(log)
    [_, second] = [call for call in calls if call[0] == 37]
    assert next(call for call in calls if call[1] == second[1]) == second


@pytest.mark.parametrize("options", ["plain", "skipping"])
@pytest.mark.parametrize("batch_size", [1, 8])
def test_handover_counts_each_record_once(server, batch_size, options, tmp_path):
    function = make_function(tmp_path / "log", once=[37, 59])

    def count(number):
        counter("calls").add()
        return function(number)

    numbers = server.read(NUMBERS, options=OPTIONS[options])
    if batch_size == 1:
        run = numbers.map(count).start()
    else:
        run = numbers.map_batches(lambda batch: [*map(count, batch)], batch_size).start()
    assert run.count() == len(NUMBERS)
    assert run.counters == {"calls": len(NUMBERS)}


def test_executor_repeats_call_once_and_delivers_second_error(server, tmp_path):
    log = tmp_path / "log"
    function = make_function(log, once=[0, 37], always=[20, 21])
    with server.executor() as executor:
        futures = [executor.submit(function, number) for number in NUMBERS]
        errors = {n: future.exception() for n, future in enumerate(futures) if future.exception()}
    assert {number: type(error) for number, error in errors.items()} == {
        20: WorkerBrokenError,
        21: WorkerBrokenError,
    }
    assert count_calls(log) == Counter([*NUMBERS, 0, 37, 20, 21])


def test_pool_replaces_worker_and_runs_its_initializer(tmp_path):
    log = tmp_path / "log"
    with Pool(1, initializer=log_call, initargs=(tmp_path / "set-ups", 0)) as pool:
        assert pool.map(make_function(log, once=[37]), NUMBERS, chunksize=1) == [*NUMBERS]
    assert count_calls(log) == Counter([*NUMBERS, 37])
    assert count_calls(tmp_path / "set-ups") == {0: 2}


def test_pool_resumes_chunk_at_item_that_broke_its_worker(tmp_path):
    log = tmp_path / "log"
    once = (0, 37, 38, 59)
    with Pool(2) as pool:
        assert pool.map(make_function(log, once=once), NUMBERS, chunksize=30) == [*NUMBERS]
        assert count_calls(log) == Counter([*NUMBERS, *once])
        log.unlink()
        with pytest.raises(WorkerBrokenError):
            pool.map(make_function(log, always=[37]), NUMBERS, chunksize=60)
    assert count_calls(log) == Counter([*range(38), 37])


def test_set_up_that_declares_its_worker_broken_is_repeated(server, tmp_path):
    log = tmp_path / "log"

    @per_worker
    def connection():
        log_call(log, 0)
        if count_calls(log)[0] == 1:
            raise WorkerBrokenError("the device is lost")

    assert run_loop(server, lambda number: connection() or number) == [*NUMBERS]


def test_reducer_that_wears_workers_out_fails_instead_of_skipping_good_keys():
    def function(number):
        state = device()
        state["calls"] = state.get("calls", 0) + 1
        if state["calls"] > 12:
            raise WorkerBrokenError("the session has expired")

    server = ServerInterface("embedded", slots=1, quiet=True)
    with server, pytest.raises(WorkerBrokenError, match="earlier calls"):
        run_reduce(server, function, Options(on_bad_record="skip:50"))


def test_inline_run_treats_error_like_any_other(tmp_path):
    log = tmp_path / "log"
    with ServerInterface("inline") as server, pytest.raises(WorkerBrokenError) as raised:
        run_loop(server, make_function(log, once=[37]))
    assert isinstance(raised.value, MapError)
    assert count_calls(log)[37] == 1


@pytest.mark.parametrize("run", [run_loop, run_step])
def test_calls_in_flight_finish_before_their_worker_is_replaced(run, tmp_path):
    log = tmp_path / "log"
    function = make_function(log, "concurrent", once=[5])
    started = tmp_path / "started"

    def call(number):
        if number == 5:
            eventually(started.exists)
        result = function(number)
        if number == 6:
            started.touch()
            take_time(3)
        return result

    with ServerInterface("embedded", slots=1, quiet=True) as server:
        assert run(server, call, concurrency=4) == [*NUMBERS]
    assert count_calls(log) == Counter([*NUMBERS, 5])


@per_worker
def database():
    return sqlite3.connect(":memory:", check_same_thread=False)


DATABASE_LOCK = threading.Lock()


def make_query(log, closes_at):
    def query(number):
        connection = database()
        with DATABASE_LOCK:
            log_call(log, number)
            if closes_at(number, count_calls(log)[number]):
                connection.close()
            return connection.execute("select ?", (number,)).fetchone()[0]

    return query


@pytest.mark.parametrize("concurrency", [None, 8])
@pytest.mark.parametrize("run", [run_loop, run_step])
def test_run_with_retry_survives_lost_connection(server, run, concurrency, tmp_path):
    log = tmp_path / "log"
    query = make_query(log, lambda number, calls: (number, calls) == (37, 1))
    retry = Retry(attempts=3, backoff_s=0.001)
    assert run(server, query, retry=retry, concurrency=concurrency) == [*NUMBERS]
    assert max(count_calls(log).values()) == 4


@pytest.mark.parametrize("concurrency", [None, 8])
@pytest.mark.parametrize("run", [run_loop, run_step])
def test_run_with_retry_survives_lost_connection_whose_error_is_not_final(
    server, run, concurrency, tmp_path
):
    log = tmp_path / "log"

    def call(number):
        log_call(log, number)
        if device() or (number == 37 and count_calls(log)[37] == 1):
            device()["is_lost"] = True
            raise sqlite3.OperationalError("the connection is closed")
        return number

    assert run(server, call, retry=RETRY, concurrency=concurrency) == [*NUMBERS]


@pytest.mark.parametrize("run", [run_loop, run_step])
def test_repeated_task_that_finds_connection_lost_too_gets_additional_call(server, run, tmp_path):
    log = tmp_path / "log"

    def call(number):
        log_call(log, number)
        if number == 37 and count_calls(log)[37] <= 2 * RETRY.attempts:
            raise sqlite3.OperationalError("the connection is closed")
        return number

    assert run(server, call, retry=RETRY) == [*NUMBERS]


@pytest.mark.parametrize("options", ["plain", "skipping"])
@pytest.mark.parametrize("run", [run_loop, run_step])
def test_closed_connection_earns_one_additional_call(server, run, options, tmp_path):
    log = tmp_path / "log"
    query = make_query(log, lambda number, _: number == 37)
    expected = (
        pytest.warns(UserWarning, match="closed")
        if OPTIONS[options]
        else pytest.raises(sqlite3.Error)
    )
    with expected:
        run(server, query, OPTIONS[options], retry=Retry(attempts=3, backoff_s=0.001))
    processes = [pid for number, pid in read_calls(log) if number == 37]
    assert [*Counter(processes).values()] == [3, 1]


@pytest.mark.parametrize("run", [run_loop, run_step])
def test_declared_lost_connection_costs_no_record(server, run, tmp_path):
    query = make_query(tmp_path / "log", lambda number, calls: (number, calls) == (37, 1))

    def query_or_declare(number):
        try:
            return query(number)
        except sqlite3.ProgrammingError as error:
            raise WorkerBrokenError("the connection is lost") from error

    assert run(server, query_or_declare, retry=RETRY, default=None) == [*NUMBERS]


@pytest.mark.parametrize("limits", [{}, {"default": None}], ids=["plain", "default"])
@pytest.mark.parametrize("kind", [RuntimeError, sqlite3.OperationalError])
@pytest.mark.parametrize("run", [run_loop, run_step])
def test_retry_keeps_per_worker_value_that_function_has_repaired(
    server, run, kind, limits, tmp_path
):
    log = tmp_path / "log"

    def call(number):
        log_call(log, number)
        client = device()
        if not client:
            client["host"] = "replica"
            raise kind("the connection is closed")
        return number

    assert run(server, call, retry=RETRY, **limits) == [*NUMBERS]
    processes = {pid for _, pid in read_calls(log)}
    assert len(read_calls(log)) == len(NUMBERS) + len(processes)


@pytest.mark.parametrize("limits", [{}, {"default": None}], ids=["plain", "default"])
@pytest.mark.parametrize("holder", ["per_worker", "closure"])
@pytest.mark.parametrize("replicas", [3, 5])
@pytest.mark.parametrize("run", [run_loop, run_step])
def test_retry_keeps_worker_while_function_switches_replicas(
    server, run, replicas, holder, limits, tmp_path
):
    log = tmp_path / "log"
    captured = {}

    def call(number):
        log_call(log, number)
        client = device() if holder == "per_worker" else captured
        if client.setdefault("replica", 1) < replicas:
            client["replica"] += 1
            raise sqlite3.OperationalError("the connection is closed")
        return number

    retry = Retry(attempts=replicas, backoff_s=0.001)
    assert run(server, call, retry=retry, **limits) == [*NUMBERS]
    first = [pid for number, pid in read_calls(log) if number == 0]
    assert [*Counter(first).values()] == [replicas]


@pytest.mark.parametrize("run", [run_loop, run_step])
def test_row_that_aborts_transaction_gets_only_calls_of_retry(server, run, tmp_path):
    log = tmp_path / "log"

    def call(number):
        database()
        log_call(log, number)
        if number == 37 and count_calls(log)[37] == 1:
            raise sqlite3.IntegrityError("duplicate key")
        if number == 37:
            raise sqlite3.InternalError("current transaction is aborted")

    with pytest.raises(sqlite3.InternalError):
        run(server, call, retry=Retry(attempts=3, backoff_s=0.001))
    assert [*Counter(pid for number, pid in read_calls(log) if number == 37).values()] == [3]


@pytest.mark.parametrize("run", [run_loop, run_step])
def test_retry_keeps_replica_whose_new_connections_are_dropped(server, run, tmp_path):
    log = tmp_path / "log"

    def call(number):
        log_call(log, number)
        client = device()
        if not client or (number == 0 and count_calls(log)[0] == 2):
            client["host"] = "replica"
            raise sqlite3.OperationalError("server closed the connection unexpectedly")
        return number

    assert run(server, call, retry=Retry(attempts=3, backoff_s=0.001), default=None) == [*NUMBERS]


@pytest.mark.parametrize(
    ("error", "limits"),
    [
        (ConnectionResetError(104, "Connection reset by peer"), {}),
        (RuntimeError("the connection is closed"), {}),
        (sqlite3.ProgrammingError("terminating connection"), {}),
        (sqlite3.ProgrammingError("the connection is closed"), {"calls_max": len(NUMBERS) + 1}),
    ],
    ids=["socket", "text", "new connection", "calls_max"],
)
@pytest.mark.parametrize("run", [run_loop, run_step])
def test_record_that_stops_run_gets_only_calls_of_retry(server, run, error, limits, tmp_path):
    log = tmp_path / "log"

    def call(number):
        device()
        log_call(log, number)
        if number == NUMBERS[-1]:
            raise error
        return number

    with pytest.raises(type(error)):
        run(server, call, retry=RETRY, **limits)
    assert count_calls(log)[NUMBERS[-1]] == RETRY.attempts


@pytest.mark.parametrize("run", [run_loop, run_step])
def test_record_whose_retries_would_stop_run_gets_one_call_in_new_worker(server, run, tmp_path):
    log = tmp_path / "log"

    def call(number):
        log_call(log, number)
        if device() or (number == 37 and count_calls(log)[37] == 1):
            device()["is_lost"] = True
            raise sqlite3.ProgrammingError("the connection is closed")
        return number

    assert run(server, call, retry=RETRY) == [*NUMBERS]
    assert count_calls(log) == Counter([*NUMBERS, 37, 37])


@pytest.mark.parametrize("run", [run_loop, run_step])
def test_records_that_back_off_during_handover_keep_their_call_counts(server, run, tmp_path):
    log = tmp_path / "log"

    def call(number):
        log_call(log, number)
        if number % 10 == 3 and count_calls(log)[number] == 1:
            raise WorkerBrokenError("the device is lost")
        if number % 10 in (4, 5):
            raise ValueError(number)
        return number

    retry = Retry(attempts=3, backoff_s=0.05)
    with pytest.warns(UserWarning, match=r"\b12 "):
        run(server, call, Options(on_bad_record="skip:12"), retry=retry, concurrency=16)
    assert max(count_calls(log).values()) == 3


@pytest.mark.parametrize("run", [run_loop, run_step])
def test_additional_call_is_last_one_if_database_stays_down(run, tmp_path):
    log = tmp_path / "log"

    @per_worker
    def connection():
        if count_calls(log)[37]:
            raise sqlite3.OperationalError("the database system is shut down")
        return sqlite3.connect(":memory:")

    def query(number):
        log_call(log, number)
        if number == 37:
            connection().close()
        return connection().execute("select ?", (number,)).fetchone()[0]

    server = ServerInterface("embedded", slots=1, quiet=True)
    with server, pytest.raises(sqlite3.ProgrammingError, match="shut down") as raised:
        run(server, query, retry=Retry(attempts=3, backoff_s=0.001))
    assert "item 37" in str(raised.value)
    assert "in query" in str(raised.value)
    # Another record can be the first to find that the set-up fails.
    assert count_calls(log)[37] in (3, 4)


@pytest.mark.parametrize("run", [run_loop, run_step])
def test_record_that_fails_in_new_worker_too_raises_earlier_error(server, run, tmp_path):
    log = tmp_path / "log"

    def call(number):
        log_call(log, number)
        if number == 37 and count_calls(log)[37] <= RETRY.attempts:
            raise sqlite3.ProgrammingError("the connection is closed")
        if number == 37:
            raise sqlite3.OperationalError("the server refuses connections")

    with pytest.raises(sqlite3.ProgrammingError, match="refuses"):
        run(server, call, retry=RETRY)
    assert count_calls(log)[37] == RETRY.attempts + 1


@pytest.mark.parametrize("run", [run_loop, run_step])
def test_record_with_two_different_errors_keeps_tries_of_third_attempt(server, run, tmp_path):
    log = tmp_path / "log"

    def call(number):
        log_call(log, number)
        calls = count_calls(log)[37] if number == 37 else 0
        if calls in (1, 2):
            raise FileNotFoundError(2, "No such file or directory")
        if calls in (3, 4, 5):
            raise sqlite3.OperationalError("the connection is closed")
        return number

    assert run(server, call, retry=RETRY) == [*NUMBERS]


@pytest.mark.slow
@pytest.mark.posix
@pytest.mark.parametrize("options", ["plain", "skipping"])
@pytest.mark.parametrize("name", RUNS)
def test_ring_hands_records_over(local_cluster, name, options, tmp_path):
    always = [20] if OPTIONS[options] else []
    function = make_function(tmp_path / "log", name, once=[0, 37], always=always)
    skips = pytest.warns(UserWarning, match=r"\b1 ") if always else nullcontext()
    with ServerInterface(str(local_cluster.nodes[0].address), quiet=True) as server, skips:
        results = RUNS[name](server, function, OPTIONS[options])
    assert results == [number for number in NUMBERS if number not in always]


class ChannelError(Exception):
    pass


def send_until_oversized(number):
    if device():
        raise ChannelError("connection is closed")
    if number in (11, 40):
        device()["is_closed"] = True
        raise ChannelError("the message is too large")
    return number


@pytest.mark.parametrize("limits", [{}, {"retry": RETRY}, {"concurrency": 1}])
@pytest.mark.parametrize("run", [run_loop, run_step])
def test_closed_channel_costs_no_good_record_under_calls_max(server, run, limits):
    with pytest.warns(UserWarning, match=r"\b2 bad"):
        results = run(server, send_until_oversized, default=None, calls_max=1000, **limits)
    assert results == [None if number in (11, 40) else number for number in NUMBERS]


@pytest.mark.parametrize("spare", [0, 1])
@pytest.mark.parametrize("run", [run_loop, run_step])
def test_closed_channel_fails_run_if_calls_max_allows_no_repeat(run, spare, tmp_path):
    log = tmp_path / "log"

    def send(number):
        log_call(log, number)
        return send_until_oversized(number)

    server = ServerInterface("embedded", slots=1, quiet=True)
    with server, pytest.raises(CallLimitError):
        run(server, send, default=None, calls_max=len(NUMBERS) + spare)
    assert len(read_calls(log)) <= len(NUMBERS) + spare


@pytest.mark.parametrize(
    "limits",
    [
        pytest.param({"options": SKIP}, id="skipping"),
        pytest.param({"default": None}, id="default"),
        pytest.param({"default": None, "retry": RETRY}, id="retry"),
        pytest.param({"default": None, "calls_max": 1000}, id="calls_max"),
        pytest.param({"options": SKIP, "retry": RETRY, "concurrency": 8}, id="concurrent"),
    ],
)
@pytest.mark.parametrize("kind", [ChannelError, sqlite3.OperationalError])
@pytest.mark.parametrize("run", [run_loop, run_step])
def test_failover_costs_no_record(server, run, kind, limits, tmp_path):
    failover = tmp_path / "failover"

    @per_worker
    def is_current():
        return failover.exists()

    def query(number):
        is_new = is_current()
        if number == 30:
            failover.touch()
        if failover.exists() and not is_new:
            raise kind("connection already closed")
        return number

    assert run(server, query, **limits) == [*NUMBERS]
