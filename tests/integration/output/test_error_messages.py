"""Error messages say what happened, where, and what to do next."""

from __future__ import annotations

import os
import select
import signal
import socket

import pytest
from waiting import hang

from map_reduce import Files, Options, reducers
from map_reduce.client.server_interface import ServerInterface
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.errors import (
    BadKeyError,
    BadPairError,
    FunctionError,
    InputEncodingError,
    InputMissingError,
    InputTypeError,
    InputUnreadableError,
    JobCancelledError,
    JobError,
    JobTimeoutError,
    MapError,
    NoNodeError,
    PortTakenError,
    ReduceError,
    TaskTimeoutError,
    WorkerDiedError,
)
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import NodeConfig
from map_reduce.server.node import Node
from map_reduce.server.tokens import credentials

WAIT_S = 60


def words(number, line):
    return [(word, 1) for word in line.split()]


def total(word, counts):
    return sum(counts)


def fails(server, error, *args, match=None, **kwargs):
    with pytest.raises(error, match=match) as caught:
        server.startup(*args, **kwargs).result(WAIT_S)
    return str(caught.value)


def test_non_callable_functions_are_rejected(server):
    assert "map" in fails(server, FunctionError, ["a"], 3, total, match="map must be a function")
    fails(server, FunctionError, ["a"], words, "sum", match="reduce must be a function")
    fails(server, FunctionError, ["a"], words, total, 5, match="combine must be a function")


def test_unpicklable_function_error_names_offending_object(server):
    poller = select.poll()

    def polls(number, line):
        poller.poll(0)
        return words(number, line)

    text = fails(server, FunctionError, ["a"], polls, total)
    assert "'poller'" in text
    assert "map" in text


@pytest.mark.parametrize(
    ("map", "says"),
    [
        (lambda n, x: None, "None"),
        (lambda n, x: 5, "int"),
        (lambda n, x: [1, 2], "int"),
        (lambda n, x: ["ab"], "str"),
        (lambda n, x: [(1, 2, 3)], "3"),
    ],
    ids=["none", "not-iterable", "not-pairs", "strings", "triples"],
)
def test_map_returning_non_pairs_raises_bad_pair_error(server, map, says):
    text = fails(server, BadPairError, ["a"], map, total)
    assert says in text
    assert "item 0" in text


def test_map_returning_unawaited_coroutine_gets_async_hint(server):
    async def later(number, item):
        return [(item, 1)]

    assert "async def" in fails(server, BadPairError, ["a"], lambda n, x: later(n, x), total)


@pytest.mark.long
def test_binary_reduce_error_explains_reduce_signature(server):
    text = fails(server, ReduceError, ["a b"], words, lambda a, b: a + b)
    assert "reduce is called with two arguments, a key and the list of its values" in text


def test_breakpoint_in_worker_suggests_inline_mode_or_replay(server):
    def stops(number, item):
        import bdb

        raise bdb.BdbQuit

    text = fails(server, MapError, ["a"], stops, total)
    assert 'ServerInterface("inline")' in text
    assert "job.replay()" in text


def test_ungroupable_key_error_names_key_type(server):
    text = fails(server, BadKeyError, ["a"], lambda n, x: [([n], 1)], total)
    assert "list" in text

    class Anonymous:
        pass

    text = fails(server, BadKeyError, ["a"], lambda n, x: [(Anonymous(), 1)], total)
    assert "Anonymous" in text


@pytest.mark.long
def test_an_exception_in_map_names_file_and_line(server, tmp_path):
    path = tmp_path / "numbers.txt"
    path.write_text("1\n2\n0\n4\n")

    def invert(number, line):
        return [("sum", 1 / int(line))]

    text = fails(server, MapError, path, invert, total)
    # The error is also an instance of the original exception type.
    fails(server, ZeroDivisionError, path, invert, total)
    assert "division by zero" in text
    assert f"line 3 of {path}" in text
    assert "'0'" in text
    assert "node embedded" not in text
    assert "attempt 1" not in text
    assert "in invert" in text
    assert "map_reduce/execution" not in text


@pytest.mark.long
def test_error_in_large_file_has_correct_line_number(server, tmp_path, monkeypatch):
    path = tmp_path / "numbers.txt"
    # This file has several splits, whose lines are not counted in advance.
    path.write_text("1000000\n" * 400_000 + "0\n")
    invert = lambda n, line: [("sum", 1 / int(line))]  # noqa: E731
    assert f"line 400001 of {path}" in fails(server, MapError, path, invert, total)


@pytest.mark.long
def test_an_exception_in_reduce_names_the_key(server):
    def refuse(key, values):
        raise LookupError(f"no {key} here")

    text = fails(server, ReduceError, ["a b"], words, refuse)
    assert "LookupError: no a here" in text
    assert "'a'" in text
    fails(server, LookupError, ["a b"], words, refuse)


def test_custom_exception_is_raised_with_its_own_class(server):
    class Broken(Exception):
        def __init__(self, code):
            super().__init__(code)
            self.code = code

    def refuse(number, item):
        raise Broken(7)

    with pytest.raises(Broken) as caught:
        server.startup(["a"], refuse, total).result(WAIT_S)
    assert caught.value.original.code == 7


def test_sys_exit_in_map_raises_map_error(server):
    text = fails(server, MapError, ["a"], lambda n, x: exit(3), total)
    assert "SystemExit" in text


def test_missing_or_unreadable_input_raises_clear_error(server, tmp_path):
    absent = tmp_path / "absent.txt"
    assert str(absent) in fails(server, InputMissingError, absent, words, total)
    text = fails(server, InputMissingError, "just some text", words, total)
    assert "list" in text
    pattern = str(tmp_path / "*.log")
    assert pattern in fails(server, InputMissingError, pattern, words, total)
    assert "director" in fails(server, InputUnreadableError, tmp_path, words, total)


def test_unsupported_input_type_is_rejected(server):
    for data in (None, 5, b"bytes"):
        fails(server, InputTypeError, data, words, total)


def test_corrupt_archive_error_names_file(server, tmp_path):
    path = tmp_path / "x.gz"
    path.write_bytes(b"\x1f\x8b\x08\x00 this is not gzip")
    assert str(path) in fails(server, InputUnreadableError, path, words, total)


@pytest.mark.long
def test_invalid_utf8_error_gives_location_and_encoding_hint(server, tmp_path):
    path = tmp_path / "latin.txt"
    path.write_bytes("früher\n".encode("latin-1"))
    text = fails(server, InputEncodingError, path, words, total)
    assert str(path) in text
    assert "2" in text
    assert "encoding=" in text
    job = server.startup(Files(path, encoding="latin-1"), words, total)
    assert job.result(WAIT_S) == {"früher": 1}
    job = server.startup(Files(path, errors="ignore"), words, total)
    assert job.result(WAIT_S) == {"frher": 1}


def test_closed_port_raises_no_node_error(capsys):
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{free.getsockname()[1]}"
    with pytest.raises(NoNodeError, match=address):
        ServerInterface(address)


@pytest.mark.long
def test_unresponsive_server_raises_no_node_error(monkeypatch):
    monkeypatch.setattr("map_reduce.server.contact.CLUSTER_SILENT_S", 0.5)
    monkeypatch.setattr("map_reduce.server.contact.CONNECT_TIMEOUT_S", 0.2)
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        deaf.listen()
        address = f"127.0.0.1:{deaf.getsockname()[1]}"
        with pytest.raises(NoNodeError, match=address):
            ServerInterface(address)


def test_port_in_use_raises_port_taken_error():
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = other.getsockname()[1]
        with pytest.raises(PortTakenError, match=f"127.0.0.1:{port}"):
            Node(PyroTransport(credentials()), config=NodeConfig(port=port, slots=1))


def test_await_results_before_startup_raises_job_error(server):
    with (
        ServerInterface(slots=1, quiet=True) as fresh,
        pytest.raises(JobError, match="startup"),
    ):
        fresh.await_results()


@pytest.mark.long
def test_result_timeout_reports_job_still_running(server):
    job = server.startup(["a"], lambda number, item: hang(), total)
    with pytest.raises(JobTimeoutError, match="still running"):
        job.result(0.05)
    job.cancel()
    with pytest.raises(JobCancelledError):
        job.result(WAIT_S)
    assert job.state == "cancelled"


@pytest.mark.long
def test_task_timeout_error_names_record_and_setting(monkeypatch):
    """The functions must avoid slow imports, which would count against the timeout."""

    def stuck(number, item):
        return hang() if item == "c" else [(item, 1)]

    monkeypatch.setenv("MR_MAX_TASK_TIMEOUT", "1")
    with ServerInterface(slots=1, quiet=True) as server:
        text = fails(server, TaskTimeoutError, ["a", "b", "c"], stuck, reducers.sum)
        assert "item 2" in text
        assert "MR_MAX_TASK_TIMEOUT" in text
        job = server.startup(["a"], stuck, reducers.sum, options=Options(timeout_s=WAIT_S))
        assert job.result(WAIT_S) == {"a": 1}


@pytest.mark.long
@pytest.mark.parametrize(
    ("end", "says"),
    [
        (lambda: os._exit(5), "5"),
        (lambda: os.kill(os.getpid(), signal.SIGSEGV), "SIGSEGV"),
        (lambda: os.kill(os.getpid(), signal.SIGKILL), "SIGKILL"),
    ],
    ids=["exit", "segfault", "killed"],
)
def test_worker_crash_error_names_record(server, end, says):
    def deadly(number, item):
        if item == "poison":
            end()
        return [(item, 1)]

    text = fails(server, WorkerDiedError, ["a", "b", "poison", "c"], deadly, total)
    assert says in text
    assert "item 2" in text
    assert server.startup(["a"], words, total).result(WAIT_S) == {"a": 1}


@pytest.mark.long
def test_out_of_memory_in_map_raises_map_error(server):
    text = fails(server, MapError, ["a"], lambda n, x: [(x, bytearray(1 << 62))], total)
    assert "MemoryError" in text


def test_non_loopback_node_without_certificates_is_rejected():
    from map_reduce.errors import ConfigError

    with pytest.raises(ConfigError, match="certificates"):
        Node(PyroTransport(credentials()), config=NodeConfig(host="0.0.0.0", slots=1))
    assert not Address("0.0.0.0", 1).is_loopback
