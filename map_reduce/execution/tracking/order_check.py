"""Stops a job if a function's result for an item provably depends on earlier items.

A memo changes its data just like a set of seen keys, so only an experiment can distinguish them
(docs/decisions/0085-order-dependence-is-proven.md). Each worker checks each function in rounds:

1. It compares the function's data with a snapshot, at growing intervals (``state_watch.py``).
2. After a change, it forks a paused copy of itself, and records the items that it processes next.
3. A few times while these items accumulate, the copy tries them (``order_trial.py``).

A trial runs during a step's call, so its proof fails the task before the task has any output. A
round can span tasks, because a task can have a single item.
"""

from __future__ import annotations

import pickle
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any

from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.failures import OrderDependenceError
from map_reduce.execution.shuffle.serialization import dumps_without_consuming
from map_reduce.execution.tracking.fixed_seeds import FixedSeeds
from map_reduce.execution.tracking.state_watch import Snapshot
from map_reduce.pickling import PROCESS
from map_reduce.pickling.ownership import THIS_LIBRARY
from map_reduce.system import IS_LINUX
from map_reduce.util.size_meter import count_own_bytes

if TYPE_CHECKING:
    from map_reduce.system.confined_copy import PausedCopy

Function = Callable[..., Any]

FREE_CPU_S, CPU_FRACTION = 0.25, 0.02
"""The trials of a function can use this much CPU time, plus this fraction of the worker's.

A trial makes four calls for each item, so a short job tests calls of up to about 60 ms.
"""

SNAPSHOT_GROWTH, FREE_SNAPSHOTS_S = 1.25, 0.02
"""Growth of the number of calls between comparisons, until these have used this much CPU time.

On a busy machine, a comparison of a few variables takes 0.2 ms, so that is enough for any number of
calls.
"""

SNAPSHOT_FRACTION = 0.005
"""Fraction of the CPU time that further comparisons can use, for the sake of slow or many calls."""

STRIDE_DIVISOR = 16
"""Divisor of a task's calls so far that gives the number of calls that bypass the check.

A call that the check sees takes about 3 µs longer, and one that bypasses it 0.15 µs.
"""

ROUNDS_MAX = 4
"""Maximum number of paused copies of a worker, well below ``reuse_check.CHILDREN_MAX``."""

TRIAL_SIZES = (1, 4, 32, 256)
"""The numbers of recorded items at which a round has a trial.

The job can end at any item, and a small trial takes about 10 ms for its two forks. The last size
covers rare changes, such as a heading in every hundredth row.
"""

ITEM_BYTES_MAX = 16 << 20
"""Maximum size of a round's pickled items: a few images, or a few batches of rows."""

PAUSE_FACTOR = 8
"""Growth of the number of calls for which the check pauses after a round without a proof.

It is also the longest pause between comparisons.
"""

RUN_CPU_S_MAX, TRIAL_S_MAX = 2.0, 10.0
"""Limits for a trial that is much slower than the real calls: for each run, and in total.

A confirming run takes up to five times as long as a plain one, because of its profiler.
"""

_PROCESS_NAMES = frozenset(
    ("getpid", "current_process", "uuid1", "uuid4", "urandom", "token_hex", "token_urlsafe")
)
"""Code with these names can give each worker its own prefix or seed, and then count on purpose."""

_checks: dict[int, OrderCheck] = {}


def find_check(root: object) -> OrderCheck | None:
    """Return this worker's check of a step or function, or None if it needs none.

    Call this before the function's first call.
    """
    if not (PROCESS.is_worker and IS_LINUX):
        return None
    if id(root) not in _checks:
        _checks[id(root)] = OrderCheck(root)
    return check if (check := _checks[id(root)]).is_needed else None


class _Round:
    """A paused copy, and the items that the worker has processed since its fork."""

    def __init__(self, copy: PausedCopy) -> None:
        self.copy = copy
        self.items: list[bytes] = []
        self.size_bytes = 0
        self.cpu_s = 0.0
        self.has_had_trial = False


class OrderCheck:
    """The check of one function, for all tasks of a worker.

    Attributes:
        is_needed: whether the function has any data that it could change.
    """

    def __init__(self, root: object) -> None:
        self._root = root
        self._first = self._latest = self._take_snapshot()
        self.is_needed = self._first.can_change and _PROCESS_NAMES.isdisjoint(self._first.names)
        self._seeds = FixedSeeds(self._first)
        self._calls = self._resume_at = 0
        self._compare_at = self._compare_at_s = 0.0
        self._snapshots_s = self._trials_s = 0.0
        self._has_changed = False
        self._round: _Round | None = None
        # The start of the latest call, until the check has processed its end.
        self._call_start_s: float | None = None
        self._proof = ""

    def wrap(self, function: Function, trial: Function, *, expands: bool = False) -> Function:
        """Return a function of one item that calls ``function``, and can raise the proof.

        Args:
            trial: is called instead in the copy. It bypasses the cache, and returns only the part
                of the result that the step uses.
            expands: whether the result is an iterable of items.
        """
        countdown = 0
        strides = self._iter_strides()

        def call(item: Any) -> Any:
            nonlocal countdown
            if countdown:
                countdown -= 1
                return function(item)
            result = self._call(function, trial, (item,), expands=expands)
            countdown = next(strides)
            return result

        return call

    def wrap_job_map(self, function: Function, trial: Function) -> Function:
        """Like :meth:`wrap`, for the map function of a job."""
        countdown = 0
        strides = self._iter_strides()

        def call(key: Any, value: Any) -> Any:
            nonlocal countdown
            if countdown:
                countdown -= 1
                return function(key, value)
            result = self._call(function, trial, (key, value), expands=True)
            countdown = next(strides)
            return result

        return call

    def _iter_strides(self) -> Iterator[int]:
        """After each call of a task that the check sees, yield the number of calls to skip."""
        calls = 0
        while True:
            count = 0 if self._round or self._has_changed else calls // STRIDE_DIVISOR
            yield count
            calls += 1 + count
            self._calls += count

    def _call(
        self, function: Function, trial: Function, arguments: tuple[Any, ...], *, expands: bool
    ) -> Any:
        if self._proof:
            # Some callers drop an error, and expect it to recur in the task's real pass.
            raise OrderDependenceError(self._proof)
        self._calls += 1
        follows_generator = self._call_start_s is not None
        if follows_generator:
            self._end_call()
        if self._has_changed:
            self._start_round(trial, expands=expands, is_fresh=follows_generator)
        data = self._pickle(arguments)
        if self._calls == 1:
            self._seeds.start_first_call()
        start_s = time.thread_time()
        result = function(*arguments)
        self._call_start_s = start_s
        if self._round is not None:
            self._round.items.append(data)
        # A generator has processed its item only by the time of the next call.
        if not (expands and issubclass(type(result), Iterator)):
            self._end_call()
        return result

    def _end_call(self) -> None:
        assert self._call_start_s is not None
        now_s = time.thread_time()
        cpu_s, self._call_start_s = now_s - self._call_start_s, None
        self._seeds.end_call()
        if (current := self._round) is not None:
            current.cpu_s += cpu_s
            if len(current.items) in TRIAL_SIZES:
                self._try_items(current)
        elif self._is_comparison_due(now_s):
            self._has_changed = self._detect_change()
            cost_s = time.thread_time() - now_s
            self._snapshots_s += cost_s
            growth = SNAPSHOT_GROWTH if self._snapshots_s < FREE_SNAPSHOTS_S else PAUSE_FACTOR
            self._compare_at = growth * self._calls
            self._compare_at_s = now_s + cost_s / SNAPSHOT_FRACTION

    def _is_comparison_due(self, now_s: float) -> bool:
        is_due = self._calls >= self._compare_at or now_s >= self._compare_at_s
        return is_due and self._calls >= self._resume_at

    def _take_snapshot(self) -> Snapshot:
        values = {maker: value.peek() for (maker, _), value in [*HEALTH.per_worker_values.items()]}
        return Snapshot((self._root,), per_worker_values=values)

    def _detect_change(self) -> bool:
        """Return whether the function's data has changed since the last snapshot."""
        earlier, current = self._latest, self._take_snapshot()
        self._latest = current
        if current.differs_from(earlier):
            return True
        changed = (
            key
            for key, (_, state) in current.generators.items()
            if key not in earlier.generators or earlier.generators[key][1] != state
        )
        return any(self._seeds.is_state(key, current) for key in changed)

    def _start_round(self, trial: Function, *, expands: bool, is_fresh: bool) -> None:
        """Fork the copy, unless there is a doubt.

        Args:
            is_fresh: whether the latest snapshot is from this moment.
        """
        # Imported lazily, because few functions change their data.
        from map_reduce.execution.tracking import result_outlines
        from map_reduce.execution.tracking.order_trial import Trial
        from map_reduce.system.confined_copy import start_copy

        self._has_changed = False
        if sum(check._round is not None for check in _checks.values()) >= ROUNDS_MAX:
            return
        # If another step changes the data too, the function alone does not behave as in the job.
        is_shared = not is_fresh and self._take_snapshot().has_other_data(self._latest)
        if not (is_shared or _has_busy_threads()):
            outline = result_outlines.outline_items if expands else result_outlines.outline_result
            values = dict(HEALTH.per_worker_values)
            experiment = Trial(
                lambda *arguments: outline(trial(*arguments)),
                (self._root, [value.peek() for value in values.values()]),
                self._seeds.list_seeded(self._latest),
            )
            if (copy := start_copy(partial(_respond, experiment.find_proof, values))) is not None:
                self._round = _Round(copy)
                return
        self._pause()

    def _pickle(self, arguments: tuple[Any, ...]) -> bytes:
        """Pickle a call's arguments for the round, if any, before the function can change them."""
        if (current := self._round) is None:
            return b""
        data = b""
        try:
            if sum(map(count_own_bytes, arguments)) <= ITEM_BYTES_MAX:
                data = dumps_without_consuming(arguments)
        except Exception:  # noqa: BLE001  items that stay in the worker need not be picklable
            data = b""
        current.size_bytes += len(data)
        if not data or current.size_bytes > ITEM_BYTES_MAX:
            self._end_round(current, pauses=True)
        return data

    def _try_items(self, current: _Round) -> None:
        from map_reduce.execution.tracking.order_trial import PASSES
        from map_reduce.system.confined_copy import NoResultError

        if self._detect_change():
            cost_s = PASSES * current.cpu_s
            if self._trials_s + cost_s > FREE_CPU_S + CPU_FRACTION * time.thread_time():
                self._end_round(current, pauses=True)
                return
            self._trials_s += cost_s
            current.has_had_trial = True
            has_memo = self._latest.has_longer_dict(self._first)
            # The trial does not count towards the timeout of the current record.
            PROCESS.restart_timeout(TRIAL_S_MAX)
            try:
                request = current.items, has_memo, RUN_CPU_S_MAX + cost_s
                index = current.copy.request(request, TRIAL_S_MAX)
            except NoResultError:
                self._end_round(current, pauses=True)
                return
            finally:
                PROCESS.restart_timeout(0.0)
            if index is not None:
                self._end_round(current, pauses=True)
                self._proof = _explain(format_value(pickle.loads(current.items[index])[-1]))
                raise OrderDependenceError(self._proof)
        if len(current.items) == TRIAL_SIZES[-1]:
            self._end_round(current, pauses=current.has_had_trial)

    def _end_round(self, current: _Round, *, pauses: bool) -> None:
        current.copy.close()
        self._round = None
        if pauses:
            self._pause()

    def _pause(self) -> None:
        self._resume_at = PAUSE_FACTOR * self._calls


def _respond(find_proof: Function, values: dict[Any, Any], request: tuple[Any, ...]) -> int | None:
    # A fork drops the per_worker values, but these cannot reach their connections here.
    HEALTH.per_worker_values.update(values)
    proof: int | None = find_proof(*request)
    return proof


def _has_busy_threads() -> bool:
    """Return whether another thread runs the code of the user or of an installed package.

    The copy would lack that thread, on which the function's results can depend.
    """
    own = threading.get_ident()
    known = sys.stdlib_module_names | {THIS_LIBRARY}
    for thread, innermost in sys._current_frames().items():
        frame: FrameType | None = None if thread == own else innermost
        while frame is not None:
            if str(frame.f_globals.get("__name__")).partition(".")[0] not in known:
                return True
            frame = frame.f_back
    return False


def _explain(item: str) -> str:
    return (
        f"the function's result for {item}, one of its latest items, depends on the items before "
        "it. Each worker has its own copy of the function's variables, and gets only some items, "
        "so the result would differ from that of a plain loop. To remove duplicates, use "
        "distinct(). To process related items in order, use map_groups(). For random numbers, pass "
        'Options(seed=). To run the function in one process, use ServerInterface("inline"). If '
        "such differences do not matter, pass Options(divide_by_time=True)"
    )
