"""Fake workers, threads and time, for testing a node's pool without processes or signals."""

import contextlib
import heapq
import itertools
import math
import threading
from collections import deque
from types import SimpleNamespace

from msgspec.structs import replace

from map_reduce.messages import AttemptId, Functions, MapWork, StartAttempt, TaskRules
from map_reduce.messages.identifiers import Address
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import InlineItems
from map_reduce.messages.work import Failed, Failure
from map_reduce.workers.interface import Assignment
from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.pool import idle, resources

FAILED = Failed(Failure("UserCodeError", "failed"), retry=False)


def make_order(job="job", task=0, **changes):
    order = StartAttempt(
        attempt=AttemptId(job, "map", task, 0),
        epoch=1,
        master=Address("master", 1),
        functions=Functions(b"", None, b""),
        work=MapWork(InlineItems(b"", 1, 0, False), 1),
        rules=TaskRules(timeout_s=10),
        careful=False,
    )
    return replace(order, **changes)


def make_assignment(job="job", task=0, **changes):
    return Assignment(make_order(job, task, **changes), LocalInput(), lambda outcome, output: None)


class Parked(BaseException):
    """Unwinds a simulated thread that starts to wait."""


class FakeCondition:
    def __init__(self, lock, world):
        self._lock = lock
        self._world = world
        self.until_s = 0.0
        self.is_resuming = False

    def __enter__(self):
        assert self._lock.acquire(blocking=False), "deadlock"

    def __exit__(self, *error):
        self._lock.release()

    def notify(self):
        self.until_s = 0.0

    notify_all = notify

    def wait_for(self, predicate):
        assert predicate(), "deadlock"

    def wait(self, timeout_s):
        if self._world.in_background:
            if self.is_resuming:
                self.is_resuming = False
                return
            self.until_s = self._world.now_s + (math.inf if timeout_s is None else timeout_s)
            self._world.parked_on = self
            raise Parked
        self._world.waits += 1
        assert self._world.waits < 100, "deadlock"
        self._lock.release()
        self._world.run_background(timeout_s)
        self._lock.acquire()


class FakeWorker:
    """A ``WorkerHandle`` without a process."""

    job = None
    number = threads = attempts = killed_bytes = 0
    idle_since_s = set_up_ended_s = 0.0
    gpus = ()
    job_is_over = holds_values = needs_clean_up = was_fast = recalling = closed = killed = False
    awaits_packages = is_sending = is_slow = is_stale = False
    is_cleaning = was_signalled = is_reaped = is_disowned = False
    ready = True

    def __init__(self, world, imports, is_spare):
        self._world = world
        self.imports = imports
        self.is_spare = is_spare
        self.pid = len(world.workers) + 1
        self.socket = self
        self.set_ups = {}
        self.inbox = deque()
        self.received = []
        self.printed = []
        self.output = SimpleNamespace(is_long=False, lines=self._lines, forward_log_records=print)

    def _lines(self, order, upto, *, last):
        lines = [SimpleNamespace(text=text, is_printed=True) for text in self.printed[:upto]]
        del self.printed[:upto]
        return [lines] if lines else []

    def send(self, message):
        self.received.append(message)
        self._world.on_message(self, message)

    def folder_for(self, task):
        return self._world.launch.scratch / "worker"

    def belongs_to(self, job_id):
        return self.job is not None and self.job.job_id == job_id

    def would_delay(self, job):
        return self.is_slow

    def is_fresh_for(self, job):
        return not self.is_stale

    def is_alive(self):
        return not self.closed

    def startup_output(self):
        return "no interpreter"

    def mark_results(self, results):
        return results

    def start_clean_up(self):
        self.is_cleaning = True

    def disown(self):
        self.is_disowned = True

    def kill(self):
        self.was_signalled = True

    def end(self):
        assert not self.is_reaped
        self.is_reaped = True
        return "exit status 3"


class World:
    """The clock, the spawner, and the background thread of ``IdleWorkers``."""

    is_slow = False
    preloaded = frozenset()
    workers_that_fit = math.inf
    start_failures = 0

    def __init__(self, patch, scratch):
        self.now_s = 1000.0
        self.launch = LaunchSettings("node", 0, scratch)
        self.workers = []
        self.on_start = lambda worker: None
        self.on_message = lambda worker, message: None
        self.in_background = self.is_closed = False
        self.parked_on = None
        self.waits = 0
        self.events = []
        self._order = itertools.count()
        self.time = SimpleNamespace(monotonic=lambda: self.now_s)
        self.threading = SimpleNamespace(
            Lock=threading.Lock,
            Condition=lambda lock: FakeCondition(lock, self),
            Thread=self._create_thread,
        )
        patch.setattr(idle, "time", self.time)
        patch.setattr(idle, "threading", self.threading)
        patch.setattr(idle, "WorkerHandle", self._start_worker)
        patch.setattr(idle, "CgroupMemory", lambda: None)
        patch.setattr(idle, "is_memory_tight", lambda _: len(self.live) > self.workers_that_fit)
        patch.setattr(idle, "raise_open_files_limit", lambda limit: None)
        patch.setattr(idle, "open_files_limits", lambda: (80, 80))
        patch.setattr(resources, "processors", lambda: 12)

    @property
    def live(self):
        return [worker for worker in self.workers if not worker.is_reaped]

    def _create_thread(self, target, name, daemon):
        is_background = name == "map-reduce-idle-workers"
        if is_background:
            self._background = target
            self.parked_on = None
        return SimpleNamespace(
            start=lambda: None,
            is_alive=lambda: False,
            join=lambda *_: self.run_background(60) if is_background else None,
        )

    def _start_worker(self, spawner, imports=b"", *, is_spare=False):
        if self.start_failures:
            self.start_failures -= 1
            raise OSError("cannot fork")
        self.workers.append(worker := FakeWorker(self, imports, is_spare))
        self.on_start(worker)
        return worker

    def run_background(self, seconds=0.0):
        """Advance the clock, and run the background thread whenever it would wake up."""
        end_s = self.now_s + seconds
        while self.parked_on is None or self.parked_on.until_s <= end_s:
            if self.parked_on is not None:
                self.now_s = max(self.now_s, self.parked_on.until_s) + 1e-9
                self.parked_on.is_resuming = True
            self.in_background = True
            with contextlib.suppress(Parked):
                self._background()
                break
        self.in_background = False
        self.now_s = max(self.now_s, end_s)

    def after(self, delay_s, action, *arguments):
        heapq.heappush(self.events, (self.now_s + delay_s, next(self._order), action, arguments))

    def poll(self, timeout_ms):
        """Advance to the next event or to the timeout, as a slot's poller would."""
        end_s = self.now_s + max(timeout_ms, 1) / 1000
        if self.events and self.events[0][0] <= end_s:
            at_s, _, action, arguments = heapq.heappop(self.events)
            self.now_s = max(self.now_s, at_s)
            action(*arguments)
        else:
            self.now_s = end_s
        return []

    def has_packages(self, imports):
        return imports in self.preloaded

    def close(self):
        self.is_closed = True
