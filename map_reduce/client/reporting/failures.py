"""Builds the exceptions that the script raises if a run fails or a function cannot be pickled."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace

from map_reduce import errors
from map_reduce.client.reporting.tracebacks import replace_cell_file_names, wants_full_tracebacks
from map_reduce.job import Job
from map_reduce.messages import Failure
from map_reduce.shipping.functions import pickle_functions
from map_reduce.shipping.items import unpickle

_ATTEMPT_LINES = r"\n(  on node \S+, .*attempt \d+|The same happened in attempt .*)"
_LOCATION_WITH_ROW = r"\n  in .*\{.*"
_WORKER_FAILURES = ("FunctionError", "TaskTimeoutError", "WorkerDiedError")


def to_exception(failure: Failure) -> errors.MapReduceError:
    """Convert a failure to an exception, chained to the user's original exception if available."""
    error_type = getattr(errors, failure.kind, None)
    if not (isinstance(error_type, type) and issubclass(error_type, errors.MapReduceError)):
        return errors.JobError(f"{failure.kind}: {failure.message}")
    if issubclass(error_type, errors.UserCodeError):
        # Imported lazily, because only a failed job needs it.
        from map_reduce.pickling.own_objects import pop_original_error

        # In inline mode, the original exception object is available, so a debugger can inspect its
        # frames.
        cause = pop_original_error(failure.exception)
        if cause is None:
            cause = _unpickle_cause(failure)
        error = errors.with_type_of(
            error_type, replace_cell_file_names(_describe(failure, cause)), cause
        )
        return error.with_traceback(getattr(cause, "__traceback__", None))
    plain = error_type(failure.message)
    # The read function of a Source is user code, although its errors are reported as bad input.
    if failure.exception:
        plain.__cause__ = _unpickle_cause(failure)
    return plain


def mention_unread_columns(failure: Failure, unread: Sequence[str]) -> Failure:
    """Return the failure, with a remark after its row if that lacks columns which were not read."""
    location = re.search(_LOCATION_WITH_ROW, failure.message)
    if location is None:
        return failure
    omitted = [name for name in dict.fromkeys(unread) if f"{name!r}: " not in location[0]]
    if not omitted:
        return failure
    remark = f" (this run omits unused columns: {errors.shortened(', '.join(omitted))})"
    end = location.end()
    return replace(failure, message=failure.message[:end] + remark + failure.message[end:])


def check_picklable(function: Callable[..., Any], name: str) -> None:
    """Raise FunctionError if ``function`` cannot be pickled.

    After pickling a job has failed, this check identifies the function that is responsible.
    """
    try:
        pickle_functions(Job(function, max))
    except errors.FunctionError as error:
        # Hide the exception's context, which is the job's pickling error and says the same thing.
        if error.__cause__ is not None:
            object.__setattr__(error.__cause__, "__suppress_context__", True)
        text = replace_cell_file_names(name + str(error).removeprefix("map"))
        raise errors.FunctionError(text) from error.__cause__


def _describe(failure: Failure, cause: BaseException | None) -> str:
    """Return the error message to show for a failure.

    The message names the node and the attempt only if the machine could be the cause, or if the
    user wants full tracebacks. The job history and the dashboard always show these details.
    """
    is_resource_error = isinstance(cause, (OSError, ImportError, MemoryError))
    if is_resource_error or failure.kind in _WORKER_FAILURES or wants_full_tracebacks():
        return failure.message
    return re.sub(_ATTEMPT_LINES, "", failure.message)


def _unpickle_cause(failure: Failure) -> BaseException | None:
    if not failure.exception:
        return None
    # Imported lazily, because only a failed job needs it.
    from map_reduce.util.secret_values import reveal

    try:
        cause = unpickle(reveal(failure.exception))
    except Exception:  # noqa: BLE001
        # Unpickling runs the user's code, which can raise anything. The message alone is enough.
        return None
    return cause if isinstance(cause, BaseException) else None
