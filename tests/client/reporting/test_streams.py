"""Output never fails a run, whatever the user did to tqdm or to the standard streams."""

import io
import os
import signal
import sys
import warnings
from contextlib import redirect_stderr, redirect_stdout
from functools import partialmethod
from types import SimpleNamespace

import pytest
from tqdm import tqdm

from map_reduce import ServerInterface
from map_reduce.client.pipeline.show import show_items
from map_reduce.client.reporting.progress_bar import ProgressBar, print_line
from map_reduce.client.reporting.task_output import LiveOutput
from map_reduce.execution.calls.printing import divert_streams
from map_reduce.messages import Progress, WrittenLine
from map_reduce.util.user_warnings import prepare_warning, raise_warning

LINE = WrittenLine("map", 0, 0, 1, 0, 0.0, "café", False)


@pytest.fixture(autouse=True)
def no_monitor_thread(monkeypatch):
    monkeypatch.setattr(tqdm, "monitor_interval", 0)


def report_run():
    with ProgressBar("job", True) as bar:
        bar.show(Progress("map", elapsed_s=9.0))
        LiveOutput(None).show("job", [LINE])
        bar.erase()
        bar.restore()
        print_line("summary")


def fail(*_):
    raise NotImplementedError


def closed_stream():
    with io.StringIO() as stream:
        return stream


@pytest.mark.parametrize(
    "settings", [{"disable": True}, {"write_bytes": True}, {"ascii": "1"}, {"lock_args": "x"}]
)
def test_disabled_or_misconfigured_tqdm_hides_only_the_bar(settings, monkeypatch, capsys):
    monkeypatch.setattr(tqdm, "__init__", partialmethod(tqdm.__init__, **settings))
    report_run()
    assert capsys.readouterr().err == "café\nsummary\n"
    assert not tqdm.get_lock().th_lock._is_owned()


@pytest.mark.parametrize("patch", [None, lambda items, **_: items, lambda **_: object()])
def test_replaced_tqdm_hides_only_the_bar(patch, monkeypatch, capsys):
    monkeypatch.setattr("tqdm.tqdm", patch)
    report_run()
    assert capsys.readouterr().err == "café\nsummary\n"


def test_stream_with_only_write_receives_all_output():
    written = []
    with redirect_stderr(SimpleNamespace(write=written.append)):
        report_run()
    assert {"café\n", "summary\n"} <= {*written}
    assert "0 done" in written[0]


@pytest.mark.parametrize(
    "stream", [None, closed_stream(), io.BytesIO(), SimpleNamespace(write=fail, isatty=fail)]
)
def test_unusable_stream_is_ignored(stream, capsys):
    with redirect_stderr(stream):
        report_run()
    assert capsys.readouterr() == ("", "")
    assert not tqdm.get_lock().th_lock._is_owned()


def test_warning_to_closed_stream_does_not_raise():
    with warnings.catch_warnings():
        warnings.simplefilter("always")
        warnings.showwarning = lambda *_: closed_stream().write("warning")
        raise_warning("first")
        prepare_warning()("second")


def test_broken_pipe_keeps_no_data_that_would_fail_the_exit():
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "w", encoding="utf-8") as pipe, redirect_stderr(pipe):
        report_run()
        pipe.flush()


def test_ascii_stream_receives_escapes():
    stream = io.TextIOWrapper(io.BytesIO(), "ascii")
    with redirect_stderr(stream), redirect_stdout(stream):
        print_line("café")
        LiveOutput(stream).show("job", [LINE])
        show_items(["café"], 1)
    stream.flush()
    assert stream.buffer.getvalue().count(rb"caf\xe9") == 3


def test_show_does_not_flush_stream():
    written = []
    with redirect_stdout(SimpleNamespace(write=written.append, flush=fail)):
        show_items([{"a": 1}], 1)
    assert written == ["a\n1", "\n"]


def test_error_from_signal_handler_is_not_suppressed():
    stream = SimpleNamespace(write=lambda _: signal.raise_signal(signal.SIGINT))
    before = signal.signal(signal.SIGINT, fail)
    try:
        with redirect_stderr(stream), pytest.raises(NotImplementedError):
            report_run()
    finally:
        signal.signal(signal.SIGINT, before)
    assert not tqdm.get_lock().th_lock._is_owned()


def test_call_stream_can_print_to_replaced_streams():
    written = []
    with redirect_stdout(None), redirect_stderr(SimpleNamespace(write=written.append)):
        divert_streams()
        print("dropped")
        print("kept", file=sys.stderr)
    assert written == ["kept", "\n"]


@pytest.mark.long
def test_worker_is_reused_after_initializer_replaces_its_streams():
    def silence():
        sys.stdout = None
        sys.stderr = SimpleNamespace(write=len)

    with ServerInterface(slots=1) as server, server.pool(1, silence) as pool:
        assert pool.apply(os.getpid) == pool.apply(os.getpid)
