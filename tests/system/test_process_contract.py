"""Cross-platform contract tests for waits, clocks, interrupts and memory measurement."""

from __future__ import annotations

import mmap
import os
import signal
import sys
import threading
import time
from concurrent.futures import Future
from contextlib import closing

import pytest
from waiting import eventually

from map_reduce import ServerInterface, system
from map_reduce.cli.entry_point import main
from map_reduce.cli.exit_status import EXIT_USAGE
from map_reduce.errors import ConfigError
from map_reduce.system import machine, machine_load, memory_limits, processes, signals

LARGE = 64 << 20


def make_large_value():
    """Allocate fresh pages.

    On macOS, a bytes object could reuse memory freed by an earlier test.
    """
    if sys.platform != "darwin":
        return b"x" * LARGE
    pages = mmap.mmap(-1, LARGE, access=mmap.ACCESS_COPY)
    pages[:: mmap.PAGESIZE] = b"x" * (LARGE // mmap.PAGESIZE)
    return pages


def test_poller_reports_ready_descriptors():
    ours, theirs = processes.socket_pair()
    with ours, theirs, closing(processes.Wakeup()) as wakeup:
        poller = processes.new_poller()
        poller.register(ours, processes.READABLE)
        poller.register(wakeup, processes.READABLE)
        assert poller.poll(0) == []
        wakeup.wake()
        assert [number for number, _ in poller.poll(None)] == [wakeup.fileno()]
        wakeup.clear()
        theirs.send(b"!")
        assert [number for number, _ in poller.poll(None)] == [ours.fileno()]


def test_output_file_is_readable_while_written_and_deleted_on_close(tmp_path):
    reading = processes.create_output(tmp_path / "output")
    writing = processes.open_output(tmp_path / "output")
    os.write(writing, b"a\nb\x1a")
    assert processes.read_output(reading, 1, 0) == b"a"
    os.write(writing, b"c")
    os.close(writing)
    assert processes.read_output(reading, 100, 1) == b"\nb\x1ac"
    os.close(reading)
    assert os.listdir(tmp_path) == []


def test_make_appending_preserves_lines_of_other_writers(tmp_path):
    with open(tmp_path / "log", "wb", 0) as own, open(tmp_path / "log", "ab", 0) as other:
        processes.set_append_mode(own.fileno())
        other.write(b"first\n")
        own.write(b"second\n")
    assert (tmp_path / "log").read_bytes() == b"first\nsecond\n"


def test_awake_clock_advances_in_seconds():
    before_s, began_s = processes.awake_s(), time.monotonic()
    eventually(lambda: processes.awake_s() > before_s + 0.1)
    assert time.monotonic() > began_s + 0.05


def test_initial_environment_excludes_variables_set_later(monkeypatch):
    monkeypatch.setenv("SET_BY_THE_SCRIPT", "1")
    first = processes.initial_environment()
    assert "PATH" in first
    assert "SET_BY_THE_SCRIPT" not in first


@pytest.mark.posix
def test_read_umask_returns_current_umask():
    before = os.umask(0o027)
    try:
        assert processes.read_umask() == 0o027
    finally:
        os.umask(before)


def test_alarm_interrupts_code_in_its_with_block():
    def ring(*_):
        raise TimeoutError

    with pytest.raises(TimeoutError), signals.alarm(0.01, ring):
        eventually(bool)


def wait_for_a_future():
    signals.make_interruptible(future := Future())
    future.result()


@pytest.mark.parametrize("wait", [lambda: signals.InterruptibleEvent().wait(), wait_for_a_future])
def test_ctrl_c_interrupts_blocking_wait(wait):
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    timer = threading.Timer(0.05, signals.interrupt_main, (threading.get_ident(), signal.SIGINT))
    try:
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012  it can come before the wait
            timer.start()
            wait()
    finally:
        signal.signal(signal.SIGINT, before)


def test_event_wait_blocks_until_set_or_timeout():
    event = signals.InterruptibleEvent()
    assert not event.wait(0.15)
    threading.Timer(0.15, event.set).start()
    assert event.wait()


@pytest.mark.parametrize("has_proc", [True, False])
def test_memory_probes_reflect_large_allocation(has_proc, monkeypatch):
    if not has_proc:
        monkeypatch.setattr(machine, "PROC", os.devnull)
        monkeypatch.setattr(machine, "STATM", f"{os.devnull}/statm")
    probes = machine.find_memory_probe(), lambda: machine.read_process_memory(os.getpid())
    before = [probe() for probe in probes]
    value = make_large_value()
    for probe, earlier in zip(probes, before, strict=True):
        assert len(value) / 2 < probe() - earlier < 2 * len(value)


def test_load_meter_reports_plausible_memory_and_cpu_load():
    load = machine_load.LoadMeter().measure()
    assert 0 < load.memory_used_bytes < load.memory_bytes
    assert 0 <= load.processors_busy <= load.processors
    assert machine.memory_bytes() > LARGE


def test_memory_limit_is_enforced_without_kernel_support():
    bound = memory_limits._PolledMemoryLimit(16, machine.read_process_memory(os.getpid()))

    def exceed():
        value = make_large_value()
        bound.check()
        return eventually(lambda: not value)

    before = signal.signal(signals.INTERRUPT, lambda *_: bound.raise_if_exceeded())
    try:
        with bound:
            bound.check()
            with pytest.raises(MemoryError):
                exceed()
    finally:
        signal.signal(signals.INTERRUPT, before)


@pytest.mark.parametrize("command", ["node", "cluster", "up", "use host:1", "stop"])
def test_cluster_commands_are_rejected_on_windows(command, monkeypatch, capsys):
    monkeypatch.setattr(system, "IS_WINDOWS", True)
    assert main(command.split()) == EXIT_USAGE
    assert "Use WSL" in capsys.readouterr().err


@pytest.mark.parametrize("address", ["127.0.0.1:1", "dask", "ray"])
def test_clusters_and_engines_are_rejected_on_windows(address, monkeypatch):
    monkeypatch.setattr(system, "IS_WINDOWS", True)
    with pytest.raises(ConfigError, match="Use WSL"):
        ServerInterface(address)
