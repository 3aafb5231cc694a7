"""Log records from embedded workers are passed to the script's handlers exactly once."""

from __future__ import annotations

import io
import logging
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from functools import partial
from pathlib import Path

import pytest
from waiting import take_time

from map_reduce import Options, ServerInterface, per_worker
from map_reduce.errors import MapError

pytestmark = pytest.mark.long

WAIT_S = 60.0

log = logging.getLogger("shop")

ORDER: ContextVar[int] = ContextVar("order", default=-1)


class Calling(logging.Handler):
    def __init__(self, call: Callable[[logging.LogRecord], object]) -> None:
        super().__init__()
        self.emit = call


@pytest.fixture(scope="module")
def server() -> Iterator[ServerInterface]:
    with ServerInterface(slots=2, quiet=True) as opened:
        yield opened


@pytest.fixture(autouse=True)
def logger() -> Iterator[None]:
    log.setLevel(logging.INFO)
    yield
    log.handlers.clear()
    log.propagate, log.disabled = True, False
    log.setLevel(logging.NOTSET)
    logging.disable(logging.NOTSET)


def in_a_loop(server, function, items, **options):
    return list(server.map(function, items, **options))


def in_an_executor(server, function, items):
    with server.executor() as pool:
        return [future.result(WAIT_S) for future in [pool.submit(function, one) for one in items]]


def in_a_pipeline(server, function, items):
    return server.read(items).map(function).collect()


def in_a_job(server, function, items):
    return server.startup(items, lambda _, one: [(0, function(one))], max_of).result(WAIT_S)


def max_of(key, values):
    return max(values)


WAYS = [in_a_loop, partial(in_a_loop, concurrency=3), in_an_executor, in_a_pipeline, in_a_job]
each_way = pytest.mark.parametrize("run", WAYS, ids=["loop", "lane", "executor", "steps", "job"])


def note(number):
    log.debug("too fine")
    log.info("item %d", number)
    log.info("the same")
    log.info("the same")
    return number


def divide(number):
    try:
        return 1 / number
    except ZeroDivisionError:
        log.exception("for %s", [number], extra={"ids": {1, 2}, "lock": threading.Lock()})


def crash_once(marker, number):
    log.info("item %d", number)
    if number == 5 and not marker.exists():
        marker.touch()
        os._exit(1)
    log.info("done %d", number)
    return number


@each_way
def test_log_records_are_delivered_before_results(server, run, caplog):
    run(server, note, [*range(40)])
    expected = [f"item {number}" for number in range(40)] + ["the same"] * 80
    assert sorted(caplog.messages) == sorted(expected)
    assert os.getpid() not in {record.process for record in caplog.records}


@each_way
def test_retried_work_does_not_duplicate_log_records(server, run, caplog, tmp_path):
    run(server, partial(crash_once, tmp_path / "crashed"), [*range(12)])
    seen = [record.getMessage() for record in caplog.records if record.name == "shop"]
    assert sorted(seen) == sorted(f"{word} {n}" for word in ("item", "done") for n in range(12))


def test_retry_that_logs_different_message_is_delivered(server, caplog, tmp_path):
    def charge(marker):
        log.info("status %d", 200 if marker.exists() else 503)
        crash_once(marker, 5)

    in_a_loop(server, charge, [tmp_path / "crashed"])
    assert [m for m in caplog.messages if m.startswith("status")] == ["status 503", "status 200"]


def test_identical_log_messages_from_flat_map_items_are_all_delivered(server, caplog):
    def refund(order):
        # Slow down, so that the task is divided.
        take_time(0.03)
        log.info("refunded")

    server.read([100]).flat_map(range).map(refund, retry=2).collect()
    assert caplog.messages.count("refunded") == 100


def test_skipping_bad_record_does_not_duplicate_log_records(server, caplog):
    def invert(number):
        log.info("sees %d", number)
        return 1 / number

    items = server.read([2, 1, 0, 4], options=Options(on_bad_record="skip:1"))
    with pytest.warns(UserWarning, match="skipped"):
        assert len(items.map(invert).collect()) == 3
    assert [m for m in caplog.messages if m.startswith("sees")] == [
        f"sees {n}" for n in (2, 1, 0, 4)
    ]


def test_long_log_record_does_not_corrupt_printed_lines(server, caplog, capsys):
    def interrupt(size):
        print("half", end="", file=sys.stderr, flush=True)
        log.info("ü\n" * size)
        print(" a line", file=sys.stderr)

    in_a_loop(server, interrupt, [400_000])
    # Compare outside the assert, because the strings are too long for pytest to diff.
    is_exact = caplog.messages == ["ü\n" * 400_000]
    caplog.clear()
    assert is_exact
    assert capsys.readouterr().err == "half a line\n"


def test_rich_handler_shows_traceback(server):
    console = pytest.importorskip("rich.console").Console(file=io.StringIO(), width=200)
    handler = pytest.importorskip("rich.logging").RichHandler(console=console, rich_tracebacks=True)
    log.addHandler(handler)
    in_a_loop(server, divide, [0])
    assert "return 1 / number" in console.file.getvalue()


def test_message_logged_by_failing_call_is_delivered_once(server, caplog):
    def fail(number):
        log.error("about to fail")
        raise OSError("no")

    with pytest.raises((OSError, MapError)):
        in_a_job(server, fail, [1])
    assert caplog.messages.count("about to fail") == 1


@each_way
def test_log_record_is_delivered_while_call_is_running(server, run):
    def wait_until_heard(port):
        with socket.create_connection(("127.0.0.1", port), WAIT_S) as connection:
            log.info("waiting")
            return len(connection.recv(1))

    with socket.create_server(("127.0.0.1", 0)) as listener:
        log.addHandler(Calling(lambda record: listener.accept()[0].close()))
        run(server, wait_until_heard, [listener.getsockname()[1]])


def test_log_record_keeps_extra_fields_and_traceback(server, caplog):
    in_a_loop(server, divide, [0])
    (record,) = caplog.records
    assert (record.getMessage(), record.funcName, record.ids) == ("for [0]", "divide", {1, 2})
    assert "lock object" in record.lock
    assert record.exc_info[0] is ZeroDivisionError
    assert "return 1 / number" in caplog.text
    assert "return 1 / number" in logging.Formatter().formatException(record.exc_info)


@pytest.mark.parametrize(
    ("change", "own", "root"),
    [
        (lambda: None, 3, 3),
        (lambda: setattr(log, "propagate", False), 3, 0),
        (lambda: setattr(log, "disabled", True), 0, 0),
        (lambda: logging.disable(logging.INFO), 0, 0),
        (lambda: log.setLevel(logging.DEBUG), 4, 4),
        (lambda: log.handlers[0].setLevel(logging.ERROR), 0, 3),
    ],
)
def test_scripts_logging_configuration_is_honored(server, caplog, change, own, root):
    records = []
    log.addHandler(Calling(records.append))
    change()
    in_a_loop(server, note, [1])
    assert (len(records), len(caplog.records)) == (own, root)


def test_handler_filter_sees_context_variables_of_call(server):
    def add_order(record):
        record.order = ORDER.get()
        return True

    def serve(number):
        ORDER.set(number)
        log.info("served")

    filtered, plain = [], []
    log.handlers = [Calling(plain.append), Calling(filtered.append)]
    log.handlers[1].addFilter(add_order)
    in_a_loop(server, serve, [7])
    assert ([record.order for record in filtered], len(plain)) == ([7], 1)


def test_context_dependent_and_stateful_formatters_both_work(server):
    class WithCall(logging.Formatter):
        def format(self, record):
            return f"{ORDER.get()} {record.exc_info[2].tb_frame.f_code.co_name}"

    class Numbering(logging.Formatter):
        lines = 0

        def format(self, record):
            self.lines += 1
            return str(self.lines)

    def serve(number):
        ORDER.set(number)
        divide(0)

    for formatter in (WithCall(), Numbering()):
        log.addHandler(logging.StreamHandler(io.StringIO()))
        log.handlers[-1].setFormatter(formatter)
    in_a_loop(server, serve, [7])
    in_a_loop(server, serve, [8])
    assert [one.stream.getvalue() for one in log.handlers] == ["7 divide\n8 divide\n", "1\n2\n"]


def test_handler_that_raises_or_logs_does_not_break_job(server, caplog, capsys):
    def misbehave(record):
        logging.getLogger("other").warning("from the handler")
        raise SystemExit("broken handler")

    log.addHandler(Calling(misbehave))
    assert in_a_loop(server, note, [1]) == [1]
    assert caplog.messages.count("from the handler") == 3
    assert "item 1" in caplog.messages
    assert "broken handler" in capsys.readouterr().err


def test_stream_handler_output_is_treated_as_printed_output(capsys):
    log.addHandler(logging.StreamHandler())
    log.handlers[0].setFormatter(logging.Formatter("%(levelname)s %(message)s"))
    with ServerInterface(slots=1, quiet=True, prints=(to := io.StringIO())) as server:
        job = server.startup([1], lambda _, one: [(0, note(one))], max_of)
        job.result(WAIT_S)
        assert [line.text for line in job.logs()] == ["INFO item 1", *["INFO the same"] * 2]
    assert to.getvalue() == "[task 0] INFO item 1\n" + "[task 0] INFO the same\n" * 2
    assert capsys.readouterr().err == ""


def test_function_that_logs_still_hits_cache_when_items_are_reordered(server, caplog):
    cached = partial(in_a_loop, server, note, concurrency=2, options=Options(cache=True))
    cached([1, 2])
    assert "item 2" in caplog.messages
    caplog.clear()
    assert (cached([2, 1]), caplog.messages) == ([2, 1], [])


def test_log_record_from_worker_cleanup_is_delivered(caplog):
    @per_worker
    def connect():
        yield 1
        log.info("closed")

    with ServerInterface(slots=1, quiet=True) as server:
        in_a_loop(server, lambda _: connect(), [1])
    assert caplog.messages.count("closed") == 1


def test_worker_can_configure_logging_if_script_has_no_stream_or_file_handler(
    server, caplog, tmp_path
):
    def configure(path):
        logging.warning("before")
        logging.basicConfig(filename=path, level=logging.INFO, format="%(message)s")
        logging.info("after")

    in_a_loop(server, configure, [tmp_path / "log"])
    assert (caplog.messages, (tmp_path / "log").read_text()) == (["before"], "after\n")


MODULE = """
import logging, sys
log = logging.getLogger("module")
log.propagate = False
log.addHandler(logging.StreamHandler(sys.stdout))
"""

SCRIPT = """
import logging, sys, module
from map_reduce import ServerInterface

logging.basicConfig(stream=sys.stdout, format="root %(message)s")

def prepare():
    logging.basicConfig(stream=sys.stdout, format="needless %(message)s")
    own = logging.getLogger("own")
    own.propagate = False
    own.addHandler(logging.StreamHandler(sys.stdout))

def work():
    print("begun")
    for logger in (module.log, logging.getLogger("own"), logging.getLogger("plain")):
        logger.warning("of %s", logger.name)
    logging.basicConfig(stream=sys.stdout, format="forced %(message)s", force=True)
    logging.warning("at last")

with ServerInterface(quiet=True, slots=1) as server, server.executor(initializer=prepare) as pool:
    pool.submit(work).result(60)
"""


def test_handlers_added_in_worker_emit_each_line_once(tmp_path: Path):
    (tmp_path / "module.py").write_text(MODULE)
    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S
    )
    expected = ["begun", "of module", "of own", "root of plain", "forced at last"]
    assert sorted(done.stdout.splitlines()) == sorted(expected), done.stderr


SHOP = """
import io, logging, threading

call = threading.local()
text = io.StringIO()
run = "no run"
seen = []

class WithOrder(logging.Formatter):
    def format(self, record):
        return " ".join([call.order, *self.tags])

class WithRun(logging.Formatter):
    def format(self, record):
        return run

class Calling(logging.Handler):
    def emit(self, record):
        self.callback(self.format(record))

class Counting(logging.Handler):
    lines = 0

    def emit(self, record):
        self.lines += 1
        with open("counted", "a") as file:
            file.write(record.getMessage())

log = logging.getLogger("shop")
file = logging.FileHandler("log")
file.setFormatter(WithOrder())
file.formatter.tags = []
calling = Calling()
calling.callback = seen.append
calling.setFormatter(WithRun())
log.handlers = [file, calling, logging.StreamHandler(text), Counting()]

def ship(order):
    call.order = order
    log.warning(order.lower())
    return text.getvalue().split()[-1]
"""

SHIPPING = """
import shop
from map_reduce import ServerInterface

shop.run = "monday"
shop.file.formatter.tags.append("urgent")
with ServerInterface(quiet=True, slots=1) as server:
    print(*server.map(shop.ship, ["A", "B"]))
print(*shop.seen, *shop.text.getvalue().split())
"""


def test_module_level_handlers_behave_as_in_plain_loop(tmp_path: Path):
    (tmp_path / "shop.py").write_text(SHOP)
    (tmp_path / "script.py").write_text(SHIPPING)
    done = subprocess.run(
        [sys.executable, "script.py"], cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S
    )
    assert done.stdout.splitlines() == ["a b", "monday monday a b"], done.stderr
    assert "Logging error" not in done.stderr
    assert (tmp_path / "log").read_text() == "A urgent\nB urgent\n"
    assert (tmp_path / "counted").read_text() == "ab"


NESTED = """
import logging, module
from map_reduce import ServerInterface

def nest(text):
    with ServerInterface(quiet=True, slots=1) as inner:
        return list(inner.map(module.say, [text]))

module.say("begun")
with ServerInterface(quiet=True, slots=1) as server:
    list(server.map(nest, ["nested"]))
"""


def test_nested_workers_append_to_scripts_log_file(tmp_path: Path):
    (tmp_path / "module.py").write_text(
        "import logging\n"
        "logging.basicConfig(filename='log', filemode='w', format='%(message)s')\n"
        "def say(text): logging.warning(text)\n"
    )
    (tmp_path / "script.py").write_text(NESTED)
    subprocess.run([sys.executable, "script.py"], cwd=tmp_path, check=True, timeout=WAIT_S)
    assert (tmp_path / "log").read_text() == "begun\nnested\n"
