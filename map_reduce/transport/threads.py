"""Run work in owned threads: a small pool, a loop with pauses, and lookups of host names.

All are daemon threads, so that a script that forgot to close its node can still exit, and ``close``
joins them. ``concurrent.futures`` does not fit: the interpreter joins its threads before ``atexit``
functions run, and an embedded node is closed by one of these.
"""

from __future__ import annotations

import errno
import ipaddress
import queue
import random
import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial

from map_reduce.errors import MapReduceError
from map_reduce.messages.identifiers import Address
from map_reduce.util.lazy import Log

log = Log(__name__)

CLOSE_TIMEOUT_S = 5.0
JITTER = 0.2


class Threads:
    """Runs calls in at most ``threads_max`` threads, which are started as needed."""

    def __init__(self, name: str, *, threads_max: int) -> None:
        self._name = name
        self._threads_max = threads_max
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._threads: list[threading.Thread] = []
        self._outstanding = 0  # calls that wait or run
        self._closed = False

    def run(self, call: Callable[[], None]) -> None:
        """Run ``call`` soon. After :meth:`close` it is dropped."""
        with self._lock:
            if self._closed:
                return
            self._calls.put(call)
            self._outstanding += 1
            if len(self._threads) >= min(self._outstanding, self._threads_max):
                return
            thread = threading.Thread(
                target=self._work, name=f"{self._name}-{len(self._threads)}", daemon=True
            )
            if has_started(thread):  # under the lock, since close() joins the threads
                self._threads.append(thread)

    def close(self) -> None:
        """Drop waiting calls, and return when the running ones have ended."""
        with self._lock:
            self._closed = True
            threads = list(self._threads)
            for _ in threads:
                self._calls.put(None)
        for thread in threads:
            _join(thread)

    def _work(self) -> None:
        time.sleep(0)  # who has started this thread goes on first, and may be about to answer
        while True:
            call = self._calls.get()
            if call is None:
                return
            if not self._closed:
                run_guarded(call, self._name)
            with self._lock:
                self._outstanding -= 1


LoopTask = tuple[Callable[[], None], Callable[[], float]]
"""A step, and a function that returns the pause after it, in seconds."""


class Loop:
    """Calls steps repeatedly in a thread of its own, each with its pauses.

    Pauses vary by ``JITTER``, so that the nodes of a cluster do not act in step. Steps that never
    wait can share a loop, because threads start slowly.

    Args:
        after_s: the pause before the first steps.
        woke_late: called with how much longer than intended each pause was.
    """

    def __init__(
        self,
        name: str,
        *tasks: LoopTask,
        after_s: float = 0.0,
        woke_late: Callable[[float], object] = lambda late_s: None,
    ) -> None:
        self._tasks = tasks
        self._after_s = after_s
        self._woke_late = woke_late
        self._stop = threading.Event()
        self._begun_s: float | None = None  # of the running step
        self._random = random.Random()  # its own: users and tests seed the shared one
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    @property
    def name(self) -> str:
        return self._thread.name

    @property
    def in_step_s(self) -> float:
        """How long the current step has been running; 0 between two steps."""
        begun_s = self._begun_s
        return 0.0 if begun_s is None else time.monotonic() - begun_s

    def close(self) -> None:
        """Return when the running step has ended, or at once in the loop's own thread."""
        self._stop.set()
        if self._thread.ident is not None:
            _join(self._thread)

    def _work(self) -> None:
        if self._stop.wait(self._after_s):
            return
        due_s = [0.0] * len(self._tasks)
        while not self._stop.wait(max(0.0, (wake_s := min(due_s)) - time.monotonic())):
            if wake_s:  # not the first time
                self._woke_late(time.monotonic() - wake_s)
            number = due_s.index(wake_s)
            step, pause_s = self._tasks[number]
            self._begun_s = time.monotonic()
            run_guarded(step, self._thread.name)
            self._begun_s = None
            jitter = self._random.uniform(1 - JITTER, 1 + JITTER)
            due_s[number] = time.monotonic() + pause_s() * jitter


def run_guarded(call: Callable[[], None], name: str) -> None:
    """Call it and log its errors, as the outermost frame of a thread that must continue."""
    try:
        call()
    except MapReduceError as error:
        log.warning("%s: %s", name, error)
    except Exception:  # the thread must survive a defect in one call
        log.exception("%s: unexpected error", name)


def has_started(thread: threading.Thread) -> bool:
    """Start the thread. Returns False if the interpreter is exiting: Python 3.12 then starts none.

    Raises:
        RuntimeError: this process has too many threads.
    """
    try:
        thread.start()
    except RuntimeError:
        if threading.main_thread().is_alive():
            raise
        return False
    return True


def _join(thread: threading.Thread) -> None:
    if thread is threading.current_thread():
        return
    thread.join(CLOSE_TIMEOUT_S)
    if thread.is_alive():
        log.error("thread %s did not end within %g s", thread.name, CLOSE_TIMEOUT_S)


class MonotonicClock:
    """The real Clock."""

    def now_s(self) -> float:
        return time.monotonic()


# ----------------------------------------------------------------------
# Calls in threads, with a limit for each lane. A lane is a peer that is asked.
#
# Slow calls of a lane delay only that lane, as long as there are more threads than one lane may
# use. If no thread is free, lanes take turns; within a lane, calls run in the order in which they
# came. A call can ask to be called again. It then goes to the end of its lane, so long and short
# work take turns as well.


LaneCall = Callable[[], bool]
"""Returns whether to call it again, after the calls that wait in its lane."""


class Lanes:
    """Runs calls by lane. Safe to use from many threads.

    Args:
        name: of the threads, which are started as needed.
        per_lane_max: returns at once how many calls of a lane can run at a time. It is asked before
            each call; a higher limit takes effect when the next call of any lane ends.
    """

    def __init__(
        self, name: str, *, threads_max: int, per_lane_max: Callable[[Address], int]
    ) -> None:
        self._name = name
        self._threads = Threads(name, threads_max=threads_max)
        self._threads_max = threads_max
        self._per_lane_max = per_lane_max
        self._lock = threading.Lock()
        self._running: dict[Address, int] = {}
        self._running_in_all = 0
        self._waiting: dict[Address, deque[LaneCall]] = {}  # in the order of the lanes' turns
        self._closed = False

    def run(self, lane: Address, call: LaneCall) -> None:
        """Run ``call`` soon. After :meth:`close` it is dropped."""
        with self._lock:
            if not self._has_room(lane):
                self._waiting.setdefault(lane, deque()).append(call)
                return
            self._begin(lane)
        self._threads.run(partial(self._work, lane, call))

    def waiting(self, lane: Address) -> int:
        """Calls of the lane that wait for their turn."""
        with self._lock:
            return len(self._waiting.get(lane, ()))

    def close(self) -> None:
        """Drop waiting calls, and return when the running ones have ended."""
        with self._lock:
            self._closed = True
            self._waiting.clear()
        self._threads.close()

    def _work(self, lane: Address, call: LaneCall) -> None:
        """In a thread: run this call, then the next ones, until none is left."""
        following: tuple[Address, LaneCall] | None = (lane, call)
        while following is not None:
            lane, call = following
            again = self._run(call)
            with self._lock:
                self._end(lane)
                if again and not self._closed:
                    self._waiting.setdefault(lane, deque()).append(call)
                following = self._take()
                further = self._take() if following else None  # if a lane's limit has risen
            if further is not None:
                self._threads.run(partial(self._work, *further))

    def _run(self, call: LaneCall) -> bool:
        answers: list[bool] = []  # empty if the call raises
        run_guarded(lambda: answers.append(call()), self._name)
        return answers == [True]

    # ------------------------------------------------------------------ under the lock

    def _take(self) -> tuple[Address, LaneCall] | None:
        lane = next(filter(self._has_room, self._waiting), None)
        if lane is None:
            return None
        calls = self._waiting.pop(lane)
        call = calls.popleft()
        if calls:
            self._waiting[lane] = calls  # behind the others
        self._begin(lane)
        return lane, call

    def _has_room(self, lane: Address) -> bool:
        return self._running_in_all < self._threads_max and self._running.get(
            lane, 0
        ) < self._per_lane_max(lane)

    def _begin(self, lane: Address) -> None:
        self._running[lane] = self._running.get(lane, 0) + 1
        self._running_in_all += 1

    def _end(self, lane: Address) -> None:
        self._running_in_all -= 1
        self._running[lane] -= 1
        if not self._running[lane]:
            del self._running[lane]


# ----------------------------------------------------------------------
# Look up the addresses of host names, under a deadline.
#
# The system's resolver has no timeout. So each name is looked up in its own thread, at most once
# at a time per name and ``LOOKUPS_MAX`` in total, and callers wait for the answer until their
# deadline. Answers are kept for ``KEPT_S``. Addresses and ``localhost`` are not looked up.


KEPT_S = 10.0
LOOKUPS_MAX = 16
NAMES_KEPT_MAX = 1024

_LOCALHOST = ("127.0.0.1", "::1")


class _Answer:
    """The result for a name, once ``known`` is set: addresses, or the error."""

    def __init__(self) -> None:
        self.known = threading.Event()
        self.addresses: tuple[str, ...] = ()
        self.error: OSError | None = None
        self.at_s = 0.0


def ask_the_system(host: str) -> tuple[str, ...]:
    """The addresses of a name, in the system's order. Raises OSError. Can take long."""
    import socket  # late: a node in a script has no network

    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return tuple(dict.fromkeys(str(sockaddr[0]) for *_, sockaddr in found))


class Resolver:
    """Looks up host names. Safe to use from many threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._answers: dict[str, _Answer] = {}
        self._looking = 0

    def addresses(self, host: str, deadline: float) -> tuple[str, ...]:
        """The addresses of a host, best first.

        Raises:
            TimeoutError: not known before the deadline, or too many names are being looked up.
            OSError: there is no such name.
        """
        if host == "localhost":
            return _LOCALHOST
        if is_ip_address(host):
            return (host,)
        answer = self._answer(host)
        if not answer.known.wait(max(0.0, deadline - time.monotonic())):
            raise TimeoutError(f"looking up the name {host!r}: time limit reached")
        if answer.error is not None:
            raise OSError(f"the name {host!r} has no address ({answer.error})")
        return answer.addresses

    def _answer(self, host: str) -> _Answer:
        with self._lock:
            answer = self._answers.get(host)
            if answer is not None and not self._is_old(answer):
                return answer
            if self._looking >= LOOKUPS_MAX:
                raise TimeoutError(f"{LOOKUPS_MAX} other names are being looked up")
            answer = _Answer()
            thread = threading.Thread(
                target=self._find, args=(host, answer), name="map_reduce lookup", daemon=True
            )
            thread.start()
            self._looking += 1
            self._answers.pop(host, None)
            self._answers[host] = answer
            if len(self._answers) > NAMES_KEPT_MAX:
                del self._answers[next(iter(self._answers))]
            return answer

    @staticmethod
    def _is_old(answer: _Answer) -> bool:
        return answer.known.is_set() and time.monotonic() - answer.at_s > KEPT_S

    def _find(self, host: str, answer: _Answer) -> None:
        try:
            answer.addresses = ask_the_system(host)
        except (OSError, UnicodeError) as error:
            answer.error = error if isinstance(error, OSError) else OSError(str(error))
        finally:
            answer.at_s = time.monotonic()
            with self._lock:
                self._looking -= 1
            answer.known.set()


def is_ip_address(host: str) -> bool:
    """Whether the host is an address rather than a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_own_address(address: str) -> bool:
    """Whether this machine can listen at the address; nothing is sent."""
    import socket  # late: see ask_the_system

    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True
