"""Virtual time, a fake cache and a fake node, for running worker code in the test process."""

import asyncio
import io
import pickle
import selectors
from contextlib import closing, contextmanager, redirect_stderr, redirect_stdout

import pytest
from execution_runs import NODE, order_for, patch_everywhere
from msgspec.structs import replace

from map_reduce.counters import Origin
from map_reduce.execution.attempt import run_attempt
from map_reduce.execution.calls.batch_calls import BatchCall
from map_reduce.execution.calls.inline import temporary_event_loop
from map_reduce.execution.calls.journal import read_journal
from map_reduce.execution.calls.lookup_channel import build_reply
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.execution.diagnostics.worker_health import HEALTH, WorkerHealth
from map_reduce.execution.outputs.item_writers import ItemWriter
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages.call_cache import CachedCallResult
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import FileText, TextFormat
from map_reduce.pickling import skipped_records
from map_reduce.pickling.process_state import PROCESS, ProcessState

START_S = 1024.0
SECRET = "kq7Zr2Lw9Xv4Tn8Bp3Hs"


@pytest.fixture(autouse=True)
def fresh_process(monkeypatch):
    """Give each test of the importing module the state of a new process."""
    monkeypatch.setattr(HEALTH, "__dict__", vars(WorkerHealth()))
    monkeypatch.setattr(PROCESS, "__dict__", vars(ProcessState()))


class Clock:
    """Replaces the ``time`` module in the execution package. Only tests advance it."""

    def __init__(self, monkeypatch):
        self.elapsed_s = 0.0
        patch_everywhere(monkeypatch, time=self)

    def monotonic(self):
        return START_S + self.elapsed_s

    perf_counter = time = monotonic

    def process_time(self):
        return self.monotonic() / 2

    def run(self, coroutine):
        """Run a coroutine on an event loop that advances this clock instead of waiting."""
        with closing(asyncio.SelectorEventLoop(_JumpingSelector(self))) as loop:
            loop.time = self.monotonic
            try:
                return loop.run_until_complete(coroutine)
            finally:
                for task in asyncio.all_tasks(loop):
                    task.cancel()
                    loop.run_until_complete(asyncio.wait([task]))


class _JumpingSelector(selectors.SelectSelector):
    def __init__(self, clock):
        super().__init__()
        self._clock = clock

    def select(self, timeout=None):
        assert timeout is not None, "all tasks wait forever"
        self._clock.elapsed_s += timeout
        assert self._clock.elapsed_s < 100, "the tasks do not finish"
        return []


class HttpError(Exception):
    def __init__(self, status):
        super().__init__(status)
        self.status = status


class Unpicklable:
    def __reduce__(self):
        raise TypeError("stays here")

    def __repr__(self):
        return "<unpicklable>"


class Unloadable:
    def __reduce__(self):
        return int, ("not a number",)


class Node:
    """Runs an attempt, and keeps its crash trace and the files that it hands over, by name."""

    def __init__(self, folder):
        self.folder = folder
        self.files = {}
        self.path = None
        self.trace = []
        self.tracker = ProgressTracker(lambda *entry: self.trace.append(entry))
        self.tracker.on_entry = self.take

    def take(self, name, path):
        self.files[name] = path.replace(self.folder / f"kept-{name}")

    def attempt(self, work, functions, local=None, gauge=None, **fields):
        """Run an attempt, and return its outcome. ``fields`` override those of its order."""
        order = make_order(work, **fields)
        files = local or LocalInput(), self.folder / "output"
        outcome, self.path = run_attempt(order, *files, self.tracker, functions, str(NODE), gauge)
        return outcome


class FakeCache:
    """Cached call results. A lookup responds to at most ``keys_max`` keys."""

    def __init__(self, keys_max=2):
        self.rows = []
        self.keys = []
        self.is_old = False
        self._keys_max = keys_max

    def add(self, digest, result=None, *, pickled=None, counters=(), tokens=()):
        data = pickled or pickle.dumps(result)
        stored = CachedCallResult(len(self.rows) + 1, data, dict(counters), False, tokens)
        self.rows.append((digest, stored))

    def find(self, keys):
        keys = keys[: self._keys_max]
        self.keys += keys
        return [*map(self._find_one, keys)]

    def serve(self, tracker):
        """Respond to the lookups of an attempt, as its node does."""

        def respond(request):
            for part in build_reply(self.find, request, lambda: self.is_old):
                tracker.reply_parts.put(part)

        tracker.request_cached_results = respond

    def add_journals(self, paths):
        for path in paths:
            for row in read_journal(path)[1]:
                self.add(row.digest, pickled=row.pickled, counters=row.counters)

    def _find_one(self, key):
        rows = [row for digest, row in self.rows if digest == key.digest]
        return next((row for row in rows if row.id not in key.rejected), None)


def make_call(number=0, item="item", **fields):
    return RecordCall(number, Origin("in.txt", number), item, **fields)


def make_batch_call(items, number=0, **fields):
    return BatchCall(number, Origin("in.txt", number), [*items], length=len(items), **fields)


def fail(error):
    raise error


def catch(function, *arguments):
    """Return the exception that a call raises, without this function's frame."""
    try:
        function(*arguments)
    except BaseException as error:  # noqa: BLE001  the caller inspects it
        return error.with_traceback(error.__traceback__.tb_next)
    raise AssertionError("the call has not raised")


def caused_by(error, cause):
    error.__cause__ = cause
    return error


def assert_fields(value, **expected):
    assert {name: getattr(value, name) for name in expected} == expected


def make_order(work, **fields):
    return replace(order_for(work), **fields)


def load_values(data):
    """Return the values in the pickled results of a task."""
    file = io.BytesIO(data)
    values = []
    while file.tell() < len(data):
        values += pickle.load(file)[1]
    return values


def read_skipped(path):
    with open(path, "rb") as file:
        frames = iter(lambda: skipped_records.read_frame(file), b"")
        return [skipped_records.decode_frame(frame, pickle.loads) for frame in frames]


def write_split(path, data, start=0, first_line=0, **fields):
    """Write a text file, and return the split from ``start`` to its end."""
    path.write_bytes(data)
    stamp = len(data), path.stat().st_mtime_ns
    split = FileText(str(path), start, len(data), first_line, *stamp, TextFormat())
    return replace(split, **fields)


def as_list(key, values):
    return list(values)


def map_only(function, **fields):
    """Return the functions of a stage that writes the values of its pairs without a shuffle."""
    return LoadedFunctions(
        function,
        as_list,
        None,
        open_writer=lambda path, digests: ItemWriter(path, digests=digests),
        **fields,
    )


@contextmanager
def worker_for_calls():
    """Provide a worker's event loop, and yield its stdout. The functions must be ``async def``."""
    with temporary_event_loop() as loop, pytest.MonkeyPatch.context() as patch:
        patch_everywhere(patch, get_event_loop=lambda: loop)
        with redirect_stdout(io.StringIO()) as stdout, redirect_stderr(io.StringIO()):
            yield stdout
