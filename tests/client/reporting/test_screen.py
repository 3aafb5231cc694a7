"""What a terminal of 80 columns shows during a loop, after a save, and for ``show()``."""

import fcntl
import io
import math
import os
import re
import struct
import sys
import termios
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, redirect_stderr, redirect_stdout

import pyte
import pytest
from waiting import eventually

from map_reduce import Options, ServerInterface, reducers
from map_reduce.client.pipeline.show import show_items
from map_reduce.client.reporting import progress_bar
from map_reduce.client.reporting.progress_bar import ProgressBar, print_line
from map_reduce.messages import Progress


class Terminal(io.TextIOBase):
    """An emulated terminal that calls ``on_bar`` whenever the cursor's row shows a progress bar."""

    encoding = "utf-8"

    def __init__(self, descriptor):
        self._descriptor = descriptor
        self._screen = pyte.Screen(80, 24)
        self._stream = pyte.Stream(self._screen)
        self.on_bar = lambda row: None

    def fileno(self):
        return self._descriptor

    def isatty(self):
        return True

    def write(self, text):
        self._stream.feed(text.replace("\n", "\r\n"))
        row = self._screen.cursor.y
        if "|" in self._screen.display[row]:
            self.on_bar(row)
        return len(text)

    @property
    def lines(self):
        return "\n".join(line.rstrip() for line in self._screen.display).rstrip().splitlines()

    @contextmanager
    def attached(self):
        with redirect_stdout(self), redirect_stderr(self):
            yield


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setattr(progress_bar, "BAR_DELAY_S", 0.0)
    monkeypatch.setattr(progress_bar, "REDRAW_S_MIN", 0.0)
    monkeypatch.setenv("COLUMNS", "80")
    # tqdm queries the size through a file descriptor, so it needs a pseudo-terminal.
    controller, device = os.openpty()
    fcntl.ioctl(device, termios.TIOCSWINSZ, struct.pack("4H", 24, 80, 0, 0))
    yield Terminal(device)
    os.close(device)
    os.close(controller)


@pytest.fixture(scope="module")
def inline():
    with ServerInterface("inline", quiet=True, progress=True) as server:
        yield server


LOOPS = {
    "batches": lambda server, work: server.map(work, range(2)),
    "lanes": lambda server, work: server.map(work, range(2), concurrency=2),
    "windows": lambda server, work: server.map(work, range(2), options=Options(cache=True)),
    "pipeline": lambda server, work: server.read(range(2)).map(work, concurrency=2),
}


@pytest.mark.long
@pytest.mark.parametrize("loop", LOOPS)
def test_bar_returns_below_printed_line_while_loop_waits(terminal, tmp_path, monkeypatch, loop):
    def wait_for_bar(row):
        eventually((tmp_path / f"bar in row {row}").exists)
        return row

    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    terminal.on_bar = lambda row: (tmp_path / f"bar in row {row}").touch()
    with ServerInterface("embedded", slots=2, quiet=True) as server, terminal.attached():
        for row in LOOPS[loop](server, wait_for_bar):
            print("result", row)
            # The bar must be redrawn even if no periodic update is due.
            monkeypatch.setattr(progress_bar, "REDRAW_S_MIN", math.inf)
    *printed, summary = terminal.lines
    assert printed == ["result 0", "result 1"]
    assert re.fullmatch(r"2 (items|input rows) in [^|]+", summary)


@pytest.mark.long
def test_inline_function_prints_clean_lines(terminal, inline):
    with terminal.attached():
        list(inline.map(print, range(5)))
    assert terminal.lines[:-1] == [*"01234"]


@pytest.mark.long
def test_progress_bar_does_not_garble_lines_printed_by_input(terminal):
    class Numbers:
        def __len__(self):
            return 20

        def __iter__(self):
            for number in range(20):
                print(number)
                yield number

    with ServerInterface("embedded", slots=1, quiet=True) as server, terminal.attached():
        list(server.map(abs, Numbers()))
    assert terminal.lines[:-1] == [*map(str, range(20))]


def test_notice_does_not_redraw_erased_bar(terminal):
    with terminal.attached(), ProgressBar("job", None) as bar:
        bar.show(Progress("map"))
        bar.erase()
        print_line("notice")
        print("body")
        assert terminal.lines == ["notice", "body"]


def test_background_thread_does_not_restore_bar(terminal):
    with terminal.attached(), ProgressBar("job", None) as bar, ThreadPoolExecutor(1) as thread:
        bar.show(Progress("map"))
        bar.erase()
        thread.submit(bar.restore).result()
        assert terminal.lines == []
        bar.restore()
        assert terminal.lines[0].endswith("| job")


def test_bar_is_not_restored_in_log_file(terminal):
    with redirect_stderr(io.StringIO()), ProgressBar("job", True) as bar:
        bar.show(Progress("map"))
        bar.erase()
        written = sys.stderr.getvalue()
        bar.restore()
        assert sys.stderr.getvalue() == written


def join_to_six_rows(server):
    orders = server.read([{"id": number % 5, "amount": number} for number in range(10)])
    customers = server.read([{"id": number, "city": "ab"[number % 2]} for number in range(3)])
    return orders.join(customers, on="id", merge=True)


@pytest.mark.parametrize("format", ["jsonl", "csv.gz", "parquet"])
@pytest.mark.parametrize(
    "layout", [{}, {"partition_by": "city"}, {"single_file": True}, {"rows_per_file": 2}], ids=str
)
@pytest.mark.sampled
def test_summary_of_save_counts_saved_rows(terminal, inline, tmp_path, format, layout):
    with terminal.attached():
        join_to_six_rows(inline).save(tmp_path / "out", format, **layout)
    (summary,) = terminal.lines
    assert summary.startswith("6 saved rows in ")


@pytest.mark.long
def test_summaries_distinguish_saved_rows_from_input_rows(terminal, inline, tmp_path):
    def by_parity(_, number):
        yield number % 2, number

    with terminal.attached():
        join_to_six_rows(inline).start().save(tmp_path / "handle")
        inline.read(range(4)).filter(lambda number: False).save(tmp_path / "empty")
        inline.startup(range(9), by_parity, reducers.sum).save(tmp_path / "job")
        join_to_six_rows(inline).collect()
    counts = [line.split(" in ")[0] for line in terminal.lines]
    assert counts == ["6 saved rows", "0 saved rows", "2 saved rows", "13 input rows"]


LONG_CELLS = {"id": 1, "title": "t" * 50, "text": "東" * 50}
MANY_COLUMNS = {f"measurement_{number:02}": number for number in range(12)}


def test_show_shortens_widest_cells_to_fit_terminal(terminal):
    with terminal.attached():
        show_items([LONG_CELLS], 1)
    assert terminal.lines == [f"id  {'title':37}  text", f" 1  {'t' * 36}…  {'東' * 18}…"]


def test_show_uses_80_columns_if_terminal_has_no_size(terminal, monkeypatch):
    monkeypatch.setattr("shutil.get_terminal_size", lambda **_: os.terminal_size((0, 0)))
    with terminal.attached():
        show_items([MANY_COLUMNS], 1)
    assert terminal.lines[-1].startswith("… 7 more columns")


def test_show_does_not_shorten_floats(terminal):
    with terminal.attached():
        show_items([dict.fromkeys("abcd", -1.2345678912345678e300)], 1)
    assert terminal.lines[1].split() == ["-1.2345678912345678e+300"] * 3


def test_show_lists_columns_that_do_not_fit_terminal(terminal):
    with terminal.attached():
        show_items([MANY_COLUMNS] * 2, 1)
    assert terminal.lines == [
        "measurement_00  measurement_01  measurement_02  measurement_03  measurement_04",
        "             0               1               2               3               4",
        "… 7 more columns: measurement_05, measurement_06, measurement_07, measurement_0…",
        "… and more",
    ]


def test_show_ignores_terminal_width_in_pipe(terminal, capsys):
    show_items([MANY_COLUMNS], 1)
    assert capsys.readouterr().out.splitlines()[0] == "  ".join(MANY_COLUMNS)
