"""An engine, threads and a clock that advance only when a test tells them to."""

import importlib.util
import sys
import threading
from concurrent.futures import Future
from types import SimpleNamespace
from unittest import mock

import pytest

from map_reduce.engines import Returned
from map_reduce.messages import AttemptId, Functions, StartAttempt, TaskRules
from map_reduce.messages.identifiers import Address

JOB = "1" * 64
NODE = Address("node", 1)
INLINE_FUNCTIONS = Functions(b"code", None, b"digest")


def make_order(work, task=0, job=JOB, functions=INLINE_FUNCTIONS, **fields):
    attempt = AttemptId(job, "map", task, 0)
    return StartAttempt(attempt, 1, NODE, functions, work, TaskRules(), False, **fields)


class Clock:
    now_s = 1000.0

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds


class ManualThreads:
    """Replaces the ``threading`` module. A started thread runs when the test calls its target."""

    Lock, Condition, Event = threading.Lock, threading.Condition, threading.Event
    get_ident = staticmethod(threading.get_ident)

    def __init__(self):
        self.started = []

    def Thread(self, target, args=(), **options):
        return SimpleNamespace(
            start=lambda: self.started.append(lambda: target(*args)),
            join=lambda timeout_s: target(*args),
            is_alive=lambda: False,
        )


class ManualExecutor:
    def __init__(self):
        self.queued = []

    def submit(self, function, *args):
        self.queued.append((future := Future(), function, args))
        return future

    def run(self):
        """Run the queued calls, and return whether there were any."""
        queued, self.queued = self.queued, []
        for future, function, args in queued:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args))
                except Exception as error:  # noqa: BLE001  the future reports it
                    future.set_exception(error)
        return bool(queued)

    def shutdown(self, wait, cancel_futures):
        self.queued.clear()


class Stored:
    """A reference to data in a ``ManualEngine``."""

    def __init__(self, data, copies=1):
        self.data, self.copies = data, copies


class ManualEngine:
    """Runs calls during ``executor.run()``, or immediately if ``is_eager`` is set."""

    slots = 2
    is_eager = is_closed = False

    def __init__(self):
        self.executor = ManualExecutor()
        self.batches = []

    def submit(self, calls):
        self.batches.append([call.function.__name__ for call in calls])
        futures = [self.executor.submit(self.run, call) for call in calls]
        if self.is_eager:
            self.executor.run()
        return futures

    def run(self, call):
        if not all(kept.copies for kept, _, _ in call.slices):
            raise ConnectionError("the data is lost")
        inputs = [kept.data[first:last] for kept, first, last in call.slices]
        reply, output = call.function(call.argument, inputs)
        return Returned(reply, Stored(output))

    def close(self):
        self.is_closed = True


def load_with_stubs(name, stubs):
    """Load a private copy of a module of ``map_reduce.engines``, with stubs for its imports."""
    origin = importlib.util.find_spec(f"map_reduce.engines.{name}").origin
    spec = importlib.util.spec_from_file_location(f"stubbed_{name}", origin)
    module = importlib.util.module_from_spec(spec)
    with pytest.MonkeyPatch.context() as patch:
        for stubbed, stub in stubs.items():
            patch.setitem(sys.modules, stubbed, stub or mock.Mock())
        spec.loader.exec_module(module)
    return module


def concatenate(argument, inputs):
    """An engine function that replies with its inputs, and stores its argument."""
    if argument == b"fail":
        raise ValueError("failed on purpose")
    return b"|".join(inputs), argument
