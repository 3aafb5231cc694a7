"""Runs the calls of ``server.executor`` in a worker.

``client/executors/call_pickling.py`` serializes the calls. Each call has its own copy of its
function and arguments, and each outcome is pickled separately. So a call that raises, or that
cannot be unpickled, does not affect the other calls in its batch. Only plain values, such as
numbers and strings, are not pickled separately.
"""

from __future__ import annotations

import io
import math
import pickle
import time
import traceback
from collections.abc import Callable, Hashable, Iterable, Mapping
from itertools import starmap
from operator import length_hint
from typing import Any

from msgspec.structs import replace

from map_reduce import pickling
from map_reduce.errors import UserCodeError, shown
from map_reduce.execution.diagnostics.worker_health import HEALTH, Verdict
from map_reduce.pickling.buffers import map_file
from map_reduce.pickling.call_results import CallResultPickler
from map_reduce.pickling.exceptions import pickle_exception, pickle_exit
from map_reduce.pickling.own_objects import link_error
from map_reduce.pickling.pickler import dump_bytes
from map_reduce.pickling.shared_objects import MANAGER_OBJECT, is_from_manager
from map_reduce.util.hints import current_cluster_origin
from map_reduce.util.job_local import is_in_script
from map_reduce.util.running_task import running_task

PLAIN_TYPES = frozenset((str, bytes, int, float, bool, type(None)))

HANDOVER_BYTES_MAX = 1 << 20
"""Maximum size of the results that a chunk takes along to a new worker, inside a message."""

UNPICKLABLE_RESULT = "the result of the call cannot be pickled"

Buffers = list[Any]
"""A pickle's out-of-band buffers, or their file names. See also :func:`with_submit_time`."""

SerializedFunction = tuple[bytes | str, Buffers, bool]
"""A serialized function: its pickle or file name, its buffers, and whether it is reusable."""

SerializedCall = tuple[SerializedFunction, tuple[Any, ...] | list[Any]]
"""A serialized function together with its arguments.

The arguments are either a tuple of plain values, or a list of three elements.

The list contains concatenated pickles, their buffers, and whether they continue the function's
pickle. The last pickle contains the arguments and keywords. Each pickle can refer to the objects in
the preceding pickles.
"""

CallOutcome = Any
"""A call's result if it is a plain value, or else a tuple ``(pickle, traceback)``.

The pickle contains the result or the exception. The traceback is empty unless the call failed.
"""

_reusable: dict[bytes | str, Callable[..., Any]] = {}


def count_call_bytes(call: SerializedCall) -> int:
    """Return the approximate size of a serialized call in its batch."""
    (function, buffers, _), arguments = call
    parts = arguments if type(arguments) is tuple else (arguments[0], *arguments[1])
    return sum(map(length_hint, (function, *buffers, *parts)))


def with_submit_time(call: SerializedCall) -> SerializedCall:
    """Return the call with the current time appended to its list of buffers.

    Unpickling never reads that element, so nodes that do not expect the time can still run the
    call.
    """
    (source, buffers, is_reusable), arguments = call
    if type(arguments) is tuple:
        return (source, [*buffers, time.time()], is_reusable), arguments
    return call[0], [arguments[0], [*arguments[1], time.time()], arguments[2]]


def find_submit_time(call: SerializedCall) -> float:
    """Return the time at which a call was submitted, or infinity if the client did not send it."""
    (_, buffers, _), arguments = call
    buffers = buffers if type(arguments) is tuple else arguments[1]
    return buffers[-1] if buffers and type(buffers[-1]) is float else math.inf


def find_definition(token: Hashable) -> Any:
    """Placeholder in pickles for a function, class or module that was sent in the code bundle."""
    raise pickle.UnpicklingError("only the worker of an executor can load this call")


def run_call(definitions: Mapping[Hashable, Any], call: SerializedCall) -> CallOutcome:
    """Run one submitted call, and return its outcome. Errors are returned instead of raised."""
    if (with_current_memmaps := pickling.PROCESS.with_current_memmaps) is None:
        return _make_call(definitions, call)
    with with_current_memmaps(find_submit_time(call)):
        return _make_call(definitions, call)


def run_chunk(function: Callable[..., Any], items: list[Any], spreads: bool) -> list[Any]:
    """Run a ``Pool.map`` chunk. After an error, ``items`` contains only the failed item."""
    results: list[Any] = []
    if HEALTH.handover is not None and HEALTH.handover.results and not is_in_script():
        results = pickle.loads(HEALTH.handover.results)
    rest = iter(items[len(results) :])
    try:
        results += starmap(function, rest) if spreads else map(function, rest)
    except BaseException as error:
        items[:] = [items[-1 - length_hint(rest)]]
        if HEALTH.is_declared(error):
            pickled = _pickle_for_handover(results)
            HEALTH.outgoing = replace(HEALTH.outgoing, calls=len(results), results=pickled)
        raise
    return results


def _pickle_for_handover(results: list[Any]) -> bytes:
    """Pickle a chunk's results so far. Return b"" if the new worker has to repeat their calls."""
    try:
        pickled = pickling.dumps(results)
    except Exception:  # noqa: BLE001  the error recurs, and is reported, when the chunk finishes
        return b""
    return pickled if len(pickled) <= HANDOVER_BYTES_MAX else b""


def _make_call(definitions: Mapping[Hashable, Any], call: SerializedCall) -> CallOutcome:
    packed, arguments = call
    function = _reusable.get(packed[0]) if packed[2] else None
    keywords: dict[str, Any] = {}
    if function is None or type(arguments) is list:
        try:
            function, arguments, keywords = _load_call(definitions, call, function)
        except Exception as error:  # noqa: BLE001  a user's __setstate__ can raise anything
            problem = f"has {MANAGER_OBJECT}" if is_from_manager(error) else "cannot be unpickled"
            return _make_failed_outcome(error, f"in the worker, an argument of the call {problem}")
    try:
        result = function(*arguments, **keywords)
    except BaseException as error:
        # Imported lazily, because the script imports this module too.
        from map_reduce.execution.diagnostics.error_causes import is_inline_interruption

        # Any error except an interruption of the script is delivered through the call's future.
        if is_inline_interruption(error):
            raise
        # A call that was handed over has an attempt to itself. In a chunk, each item has its own
        # second chance.
        handover = HEALTH.handover
        is_last_chance = handover is not None and handover.calls == HEALTH.outgoing.calls
        # The standard classes keep their workers and never repeat a call. Programs can rely on
        # that, unless they use per_worker, whose values a new worker recreates.
        counts = pickling.PROCESS.holds_values
        match HEALTH.judge(error, counts=counts, is_last_chance=is_last_chance):
            case Verdict.BLAME_RECORD:
                failed = arguments[1] if function is run_chunk else arguments
                return _make_failed_outcome(error, arguments=failed)
            case _:
                raise
    if HEALTH.failures:
        HEALTH.record_success(HEALTH.failures)
    if type(result) in PLAIN_TYPES:
        return result
    try:
        return dump_bytes(result, CallResultPickler, links_memmaps=False), ""
    except Exception as error:  # noqa: BLE001  a user's __reduce__ can raise anything
        return _make_failed_outcome(error, UNPICKLABLE_RESULT)


def _load_call(
    definitions: Mapping[Hashable, Any], call: SerializedCall, function: Any
) -> tuple[Callable[..., Any], Any, dict[str, Any]]:
    """Unpickle a call's function, arguments and keywords. Pass ``function`` if already loaded."""
    (source, buffers, is_reusable), arguments = call
    if type(arguments) is list and arguments[2]:
        both = _CallUnpickler(_read(source) + arguments[0], buffers + arguments[1], definitions)
        return both.load(), *both.load_last()
    if function is None:
        function = _CallUnpickler(_read(source), buffers, definitions).load()
        if is_reusable:
            _reusable.clear()
            _reusable[source] = function
    if type(arguments) is tuple:
        return function, arguments, {}
    return function, *_CallUnpickler(arguments[0], arguments[1], definitions).load_last()


def _read(source: bytes | str) -> bytes:
    return source if isinstance(source, bytes) else running_task().shared_files[source].read_bytes()


class _CallUnpickler(pickle.Unpickler):
    def __init__(self, data: bytes, buffers: Buffers, definitions: Mapping[Hashable, Any]) -> None:
        self._file = io.BytesIO(data)
        self._size_bytes = len(data)
        super().__init__(self._file, buffers=map(_open_buffer, buffers))
        self._definitions = definitions

    def load_last(self) -> Any:
        """Load all remaining pickles, and return the value of the last one."""
        value = self.load()
        while self._file.tell() < self._size_bytes:
            value = self.load()
        return value

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return self._definitions.__getitem__ if found is find_definition else found


def _open_buffer(buffer: bytes | str) -> Any:
    """Return a buffer that is private to this call. A file is mapped copy-on-write."""
    if isinstance(buffer, bytes):
        return bytearray(buffer)
    return map_file(running_task().shared_files[buffer])


def _make_failed_outcome(
    error: BaseException, problem: str = "", arguments: Iterable[Any] = ()
) -> CallOutcome:
    """Return the outcome of a failed call.

    ``problem`` describes what went wrong. It is empty if the function itself raised the error.
    """
    # Imported lazily, because the script imports this module too.
    from map_reduce.execution.diagnostics.error_text import (
        RECORD_CHARACTERS_MAX,
        explain_limit,
        format_error,
        sanitize_text,
        user_frames,
    )

    # Programs catch these errors and continue, so avoid the side effects of a user's __repr__.
    given = shown([*arguments], RECORD_CHARACTERS_MAX, calls_repr=False)[1:].removesuffix("]")
    text = sanitize_text(f"in the call with {given}. ") if given else ""
    frames = next(iter(user_frames(error.__traceback__)), None)
    text += "".join(traceback.format_exception(type(error), error, frames))
    text += explain_limit(error)
    if problem:
        data = pickle.dumps(UserCodeError(f"{problem} ({format_error(error)})"))
    elif isinstance(error, KeyboardInterrupt):
        data = pickle.dumps(KeyboardInterrupt(*map(str, error.args)))
    elif isinstance(error, SystemExit):
        data = pickle_exit(error)
    else:
        data = pickle_exception(error) or pickle.dumps(UserCodeError(format_error(error)))
        data = link_error(error, data)
    return data, with_node_name(text)


def with_node_name(text: str) -> str:
    """Prefix a traceback with its cluster node, which may be missing the script's files."""
    return (
        text
        if current_cluster_origin() == "embedded"
        else f"on node {pickling.PROCESS.node}, {text}"
    )
