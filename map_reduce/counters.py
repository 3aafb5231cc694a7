"""Gives user functions access to the task that runs them.

**Counters** count events across all tasks of a job:

>>> from map_reduce import counter, origin
>>> def parse(number, line):
...     word, _, count = line.partition(" ")
...     if not count:
...         counter("lines without a count").add()
...         return []
...     counter("words").add(int(count))
...     return [(word, int(count))]

A job's counters are exact: they include each attempt whose output is used exactly once, even if
tasks were retried (see ``docs/reference/following-a-run.md``). Outside a task, counting does
nothing. To see what a function counts, for example in a test:

>>> with counting() as counted:
...     parse(0, "apple 3") + parse(1, "pear")
[('apple', 3)]
>>> counted
{'words': 3, 'lines without a count': 1}

**The origin** of a record is its file and position. It is looked up on demand rather than stored
with each record, so jobs that do not use it pay nothing.

>>> def link(line_number, line):
...     return [(line, origin().file)]

**Per-task functions** (:class:`PerTask`) are set up afresh for each task, and have a hook that runs
at its end. A Hadoop-style program can accumulate values in memory and emit them at the end of a
task, or pipe the task's lines to a command, which a per-record function cannot do.
``map_reduce/mrjob`` runs such programs by using these classes as map and reduce functions.

The scheduler decides how records and keys are divided into tasks. A result that depends on this
division can therefore differ from the result of a sequential run.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.errors import CounterError, FunctionError, shown
from map_reduce.messages.tally import COUNT_MAX, COUNTERS_MAX
from map_reduce.util.attempt_local import AttemptLocal

NAME_CHARACTERS_MAX = 100


_counts: AttemptLocal[dict[str, int]] = AttemptLocal(
    lambda: CounterError(
        "a counter was changed in a thread that user code started, and several attempts run in "
        "this process, so it is unclear which attempt counts: change counters in the thread that "
        "called map"
    )
)


class Counter:
    """A named counter. Counters with the same name share one total."""

    __slots__ = ("name",)

    def __init__(self, name: str) -> None:
        self.name = name

    def __repr__(self) -> str:
        return f"counter({self.name!r})"

    def add(self, amount: int = 1) -> None:
        """Add ``amount`` to the counter. The amount can be negative.

        Raises:
            CounterError: the amount is not an integer, the job has too many counters, or the count
                no longer fits in 62 bits.
        """
        try:
            amount = operator.index(amount)
        except TypeError:
            raise CounterError(
                f"{self!r} was given {shown(amount)}; counters accept only whole numbers"
            ) from None
        with _counts.lock:
            counts = _counts.find()
            if counts is None:
                return
            count = counts.get(self.name, 0) + amount
            if not -COUNT_MAX <= count <= COUNT_MAX:
                raise CounterError(f"{self!r} is too large: counters are limited to 62 bits")
            if self.name not in counts and len(counts) >= COUNTERS_MAX:
                raise _too_many_counters(self.name)
            counts[self.name] = count


def counter(name: str) -> Counter:
    """Return the counter with this name, for use in map, reduce and combine functions.

    For example::

        counter("empty lines").add()
        counter("words").add(2)

    Args:
        name: at most 100 characters. A job can have at most 100 counters.

    Raises:
        CounterError: the name is empty, too long, or not a string.
    """
    if type(name) is not str or not 0 < len(name) <= NAME_CHARACTERS_MAX:
        raise CounterError(
            f"a counter's name must be a str of 1 to {NAME_CHARACTERS_MAX} characters, got "
            f"{shown(name)}"
        )
    if not name.isprintable():
        raise CounterError(f"a counter's name must be printable, got {name!r}")
    return Counter(name)


def _too_many_counters(name: str) -> CounterError:
    """Return the error to raise when the counter ``name`` would exceed the limit on counters."""
    return CounterError(
        f"{counter(name)!r} is one counter too many: a job can have at most {COUNTERS_MAX} "
        "counters. To count many different things, return (thing, 1) pairs from map, and sum them "
        "in reduce"
    )


def has_counts() -> bool:
    """Return whether the current attempt has changed any counter."""
    return bool(_counts.find())


def counting() -> AbstractContextManager[dict[str, int]]:
    """Return a context manager that collects counts from this thread and threads that it starts."""
    return _counts.bind({})


class Origin(NamedTuple):
    """The file and position that a record comes from.

    Attributes:
        file: the file's path, as in error messages; "" if the input is not a file. For a
            ``Source``, the name of the part.
        number: the record's first line number, row number or item index, counted from 0; None for
            results of another job, which have no numbers.
    """

    file: str
    number: int | None


OriginSource = Callable[[], Origin | None]
"""A function that returns the origin of the record being mapped, or None if there is no record."""


_NO_ORIGIN = Origin("", 0)


_origin_sources: AttemptLocal[OriginSource] = AttemptLocal(
    lambda: FunctionError(
        "origin() was called in a thread that user code started, and several records are being "
        "mapped in this process: call it in the thread that called map"
    )
)


def origin() -> Origin:
    """Return the origin of the record that is currently being mapped.

    Outside a job, for example in a test of a map function, it is ``Origin(file="", number=0)``.

    For example::

        def with_file(line_number, line):
            return [(line, origin().file)]

    Raises:
        FunctionError: the item has no origin, or the caller is a thread started by user code and
            this process is mapping several records concurrently. There is no origin in ``reduce``,
            or after a batch, a shuffle, ``limit`` or ``persist``.
            This error is never skipped as a bad record.
    """
    with _origin_sources.lock:
        source = _origin_sources.find()
    if source is None:
        return _NO_ORIGIN
    record_origin = source()
    if record_origin is None:
        raise FunctionError(
            "origin() works only inside map; if reduce needs the origin, let map return it with "
            "the value. In a pipeline, add it to the item in a step before any map_batches, "
            "batch_size=, group, join, sort, distinct, limit or persist"
        )
    return record_origin


def providing_origins(source: OriginSource) -> AbstractContextManager[OriginSource]:
    """Make :func:`origin` use ``source``, in this thread and the threads that it starts."""
    return _origin_sources.bind(source)


def serve_call(counts: dict[str, int], source: OriginSource) -> None:
    """Give a concurrent call its own counters and origin by binding them to the current context."""
    _counts.of_call.set(counts)
    _origin_sources.of_call.set(source)


class TaskFunction(NamedTuple):
    """A map or reduce function that has been set up for a single task.

    Attributes:
        call: called for each record or key, like a map or reduce function.
        end: called once after the last record or key, unless the task has failed. It returns the
            remaining pairs (map) or the remaining keys with their results (reduce), which are
            appended to the task's output.
        stream: an optional, faster alternative to ``call`` for mapping many records. It receives
            iterators over the keys and the records, and reads a record only after it has yielded
            the pairs of the previous one.
    """

    call: Callable[[Any, Any], Any]
    end: Callable[[], Iterable[tuple[Any, Any]]]
    stream: Callable[[Iterator[Any], Iterator[Any]], Iterator[Any]] | None = None


class PerTask:
    """Base class for a map or reduce function that has per-task setup and teardown.

    The job's other function must not be a built-in map or reducer.

    Attributes:
        alone: whether a single task receives all keys. Applies only to reduce functions.
    """

    alone = False

    def prepare(self, folder: Path) -> None:
        """Run any setup that is needed before each attempt.

        Args:
            folder: a temporary folder for this process, which is deleted after the process exits.
                If attempts share a process, each gets its own folder.
        """

    def begin(self) -> TaskFunction:
        """Return the function for a new task, even if the previous task did not finish."""
        raise NotImplementedError

    def __call__(self, key: Any, value: Any) -> Iterator[Any]:
        """Map a single record as if it were a whole task."""
        function = self.begin()
        yield from function.call(key, value)
        yield from function.end()


class PlainSum(PerTask):
    """Wraps a user's function that does nothing but return ``sum(values)``.

    The client detects such functions, so that a map task can sum integers incrementally
    (``execution/map/collectors/sums.py``). Unlike ``reducers.sum``, the function rounds floats in
    the same way as Python's ``sum``.
    """

    def __init__(self, function: Callable[[Any, Any], Any]) -> None:
        self.function = function

    def __call__(self, key: Any, values: Any) -> Any:
        return self.function(key, values)

    def begin(self) -> TaskFunction:
        """Return the wrapped function, which needs no per-task setup."""
        return TaskFunction(self.function, no_final_pairs)


def no_final_pairs() -> Iterable[tuple[Any, Any]]:
    """Return no pairs. This is the ``end`` hook of a function that buffers no output."""
    return ()
