"""The progress bar, the report of the first failure, and the final summary."""

import io
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr, suppress
from pathlib import Path

import pytest
from waiting import eventually

from map_reduce import Options, ServerInterface
from map_reduce.client.loops import windows
from map_reduce.client.reporting import progress_bar
from map_reduce.client.reporting.progress_bar import ProgressBar
from map_reduce.client.reporting.summary import RunSummary
from map_reduce.counters import Origin
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.messages import BadRecord, CallProgress, Progress, StageProgress, TimeLeft
from map_reduce.messages.jobs import ItemProgress
from map_reduce.messages.tally import Failures

SKIP = Options(on_bad_record="skip")


def running(done, total, failures=None, phase="map", left_s=None, **fields):
    left = left_s and TimeLeft(0.0, left_s, 2 * left_s)
    items = ItemProgress(done, total, failures or Failures())
    return Progress(phase, 1, 2, elapsed_s=40.0, left=left, items=items, **fields)


def visible_lines(text):
    """Return the lines that a terminal shows after applying carriage returns."""
    return [line.split("\r")[-1].rstrip() for line in text.split("\n")]


def test_bars_and_summaries_match_golden_file(capsys):
    error = BadRecord("item 3", "'Great!'", "ValueError: not\n  JSON\x1b").line
    stages = (
        StageProgress("read", "done", 1.0, records=200),
        StageProgress("map(a_function_with_a_long_name)", "map", elapsed_s=10.0),
    )
    lines = []
    for progress in (
        running(0, 200, Failures(first_retried=error), calls=CallProgress(retried=6)),
        running(103, 200, Failures(11, error), left_s=37.0),
        running(50, 200, stages=stages),
        running(1_204_331, 0, left_s=600.0),
        running(200, 200, phase="reduce"),
        running(123_456_789, 1_000_000_000, Failures(12_345), left_s=9000.0),
    ):
        with ProgressBar("map(ask)", True) as bar:
            bar.show(progress)
            lines += visible_lines(capsys.readouterr().err)
    paid = RunSummary(200, 78.2, calls=198, reused=2, failed=11)
    lines += [paid.describe(), paid.describe(is_done=False), RunSummary(1, 0.512).describe()]
    assert lines == Path(__file__).with_name("progress_bars.txt").read_text("utf-8").splitlines()
    assert max(map(len, lines)) < 80


def test_bar_is_hidden_without_terminal_and_for_short_runs(capsys):
    ProgressBar("job", None).show(running(1, 2, Failures(1, "ValueError")))
    ProgressBar("job", True).show(Progress("map", elapsed_s=0.1))
    assert capsys.readouterr().err == ""


def test_interrupted_run_reports_number_of_calls_made(capsys):
    with suppress(KeyboardInterrupt), ProgressBar("job", True) as bar:
        bar.show(running(1, 9, calls=CallProgress(started=3)))
        bar.show(running(0, 9))
        raise KeyboardInterrupt
    assert visible_lines(capsys.readouterr().err) == ["Interrupted after at least 3 calls", ""]


def test_unencodable_failure_message_does_not_abort_run():
    stream = io.TextIOWrapper(io.BytesIO(), "ascii")
    with redirect_stderr(stream), ProgressBar("job", True) as bar:
        bar.show(running(1, 2, Failures(1, "ValueError: é")))
    assert b"1/2, 1 failed" in stream.buffer.getvalue()


def test_retry_message_does_not_call_repr_of_item():
    class Lazy:
        def __repr__(self):
            return "loaded"

    call = RecordCall(0, Origin("", 0), [1, Lazy()], error=OSError("down"))
    assert call.describe_error() == "OSError: down (item: [1, <Lazy>])"


@pytest.fixture(scope="module")
def server():
    with ServerInterface(slots=1, quiet=True, progress=True) as server:
        yield server


@pytest.fixture
def screen(monkeypatch):
    monkeypatch.setattr(progress_bar, "BAR_DELAY_S", 0.0)
    return io.StringIO()


def in_loop(server, function, options, **limits):
    return list(server.map(function, range(6), options=options, **limits))


def in_pipeline(server, function, options, **limits):
    return server.read(range(6), options=options).map(function, **limits).collect()


def in_stream(server, function, options, **limits):
    return list(server.read(range(6), options=options).map(function, **limits).stream())


def open_gate_at(text, screen, gate, run):
    """Call ``run``, open the gate once ``text`` is on screen, and return the visible lines."""
    with redirect_stderr(screen), ThreadPoolExecutor(1) as thread:
        result = thread.submit(run)
        try:
            eventually(lambda: text in screen.getvalue() or result.done())
        finally:
            gate.touch()
        result.result()
    return visible_lines(screen.getvalue())[:-1]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*skipped")
@pytest.mark.parametrize(
    ("way", "slow", "limits", "counts"),
    [
        (in_loop, 0, {"concurrency": 3}, "5/6, 2 failed"),
        (in_pipeline, 0, {"concurrency": 3}, "5/6, 2 failed"),
        (in_stream, 4, {"concurrency": 3}, "5/6, 2 failed"),
        (in_pipeline, 5, {}, "/6, 2 failed"),
    ],
)
def test_failures_are_shown_while_a_call_runs(server, screen, tmp_path, way, slow, limits, counts):
    def ask(number):
        if number == slow:
            eventually((tmp_path / "gate").exists)
        if number in (1, 2):
            raise ValueError("not JSON")

    failure, summary = open_gate_at(
        counts, screen, tmp_path / "gate", lambda: way(server, ask, SKIP, **limits)
    )
    assert re.fullmatch(r"First failure: ValueError: not JSON \(item: [12]\)", failure)
    assert re.fullmatch(rf"6 [\w ]+ in [\d.]+ s: {'6 calls, ' if limits else ''}2 failed", summary)


@pytest.mark.long
@pytest.mark.parametrize("limits", [{}, {"retry": 2}], ids=["task", "call"])
@pytest.mark.parametrize("way", [in_loop, in_pipeline])
def test_an_error_is_shown_while_it_is_retried(server, screen, tmp_path, way, limits):
    def ask(number):
        if not (tmp_path / "tried").exists():
            (tmp_path / "tried").touch()
            raise ConnectionError("https://me:hunter22@host/ is down")  # pragma: allowlist secret
        eventually((tmp_path / "gate").exists)

    retry, _ = open_gate_at(
        "First retry", screen, tmp_path / "gate", lambda: way(server, ask, None, **limits)
    )
    assert re.fullmatch(r"First retry: ConnectionError: \S+ is down \(item: 0\)", retry)
    assert "hunter22" not in retry


@pytest.mark.long
@pytest.mark.parametrize("way", [in_loop, in_pipeline])
def test_failed_run_reports_number_of_calls_made(server, screen, way):
    with redirect_stderr(screen), pytest.raises(ZeroDivisionError):
        way(server, lambda number: 1 / (5 - number), None, concurrency=1)
    assert screen.getvalue().endswith(" s and at least 6 calls\n")


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*skipped")
@pytest.mark.parametrize("action", ["collect", "stream"])
@pytest.mark.parametrize(
    ("kind", "failed"), [({}, 4), ({"per_item": True}, 1), ({"dedupe": True}, 1)]
)
def test_the_bar_counts_the_items_of_batches(server, screen, tmp_path, action, kind, failed):
    def ask(batch):
        if 9 in batch:
            eventually((tmp_path / "gate").exists)
        return [1 / (number - 5) for number in batch]

    numbers = server.read([range(10)], options=SKIP).flat_map(list)
    run = getattr(numbers.map_batches(ask, 4, concurrency=2, **kind), action)
    counts = f"8/10, {failed} failed"
    *_, summary = open_gate_at(counts, screen, tmp_path / "gate", lambda: list(run()))
    assert counts in screen.getvalue()
    assert summary.endswith(f" calls, {failed} failed")


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*given the default")
def test_the_summary_counts_the_rows_of_batches(screen, tmp_path, monkeypatch):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path))
    with ServerInterface("inline", quiet=True, progress=True) as inline, redirect_stderr(screen):
        for texts in "1234", "1234", "1234x":
            rows = inline.read([{"text": text} for text in texts], options=Options(cache=True))
            rows.with_column(
                "n", lambda texts: [*map(int, texts)], "text", batch_size=8, default=0, retry=1
            ).sort("n").collect()
    assert re.findall(r"(\d) input rows in .*: (.*)", screen.getvalue()) == [
        ("4", "1 call"),
        ("4", "4 from the cache"),
        ("5", "1 call, 4 from the cache, 1 failed"),
    ]


@pytest.mark.long
def test_take_prints_no_summary_but_count_does(server, screen):
    numbers = server.read(range(3))
    with redirect_stderr(screen):
        for pipeline in (numbers, numbers.sort(), numbers.distinct()):
            pipeline.take(5)
        numbers.count()
    summary, _ = visible_lines(screen.getvalue())
    assert summary.startswith("3 input rows in ")


@pytest.mark.long
def test_a_loop_of_several_jobs_has_one_summary(server, screen, monkeypatch):
    monkeypatch.setattr(windows, "FIRST_ITEMS", 1)
    with redirect_stderr(screen):
        list(server.map(abs, iter(range(20)), options=Options(cache=True)))
    summary, _ = visible_lines(screen.getvalue())
    assert summary.startswith("20 items in ")
