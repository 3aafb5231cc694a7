"""Makes the exceptions that the script gets if a run fails, or if a function cannot be sent."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

from map_reduce import errors
from map_reduce.client.reporting.tracebacks import name_cells, shows_everything
from map_reduce.job import Job
from map_reduce.messages import Failure
from map_reduce.shipping.functions import pickle_functions
from map_reduce.shipping.items import unpickle

_ATTEMPT_LINES = r"\n(  on node \S+, .*attempt \d+|The same happened in attempt .*)"
_FAILURES_OF_WORKERS = ("FunctionError", "TaskTimeoutError", "WorkerDiedError")


def to_exception(failure: Failure) -> errors.MapReduceError:
    """Return the exception for a failure, with the user's own exception as its cause if it has
    one."""
    error_type = getattr(errors, failure.kind, None)
    if not (isinstance(error_type, type) and issubclass(error_type, errors.MapReduceError)):
        return errors.JobError(f"{failure.kind}: {failure.message}")
    if issubclass(error_type, errors.UserCodeError):
        from map_reduce.pickling.own_objects import take_error  # late: only a failed job needs it

        cause = take_error(failure.exception)  # inline: a debugger can enter its frames
        if cause is None:
            cause = _unpickle_cause(failure)
        error = errors.with_type_of(error_type, name_cells(_describe(failure, cause)), cause)
        return error.with_traceback(getattr(cause, "__traceback__", None))
    return error_type(failure.message)


def check_picklable(function: Callable[..., Any], name: str) -> None:
    """After a job could not be pickled, raise FunctionError if this function is the reason."""
    try:
        pickle_functions(Job(function, max))
    except errors.FunctionError as error:
        if error.__cause__ is not None:  # its context is the job's error, which says the same
            object.__setattr__(error.__cause__, "__suppress_context__", True)
        text = name_cells(name + str(error).removeprefix("map"))
        raise errors.FunctionError(text) from error.__cause__


def _describe(failure: Failure, cause: BaseException | None) -> str:
    """Return the message, with its node and attempt only if the machine can be the reason. The
    history and the dashboard always have them."""
    lacks_resource = isinstance(cause, (OSError, ImportError, MemoryError))
    if lacks_resource or failure.kind in _FAILURES_OF_WORKERS or shows_everything():
        return failure.message
    return re.sub(_ATTEMPT_LINES, "", failure.message)


def _unpickle_cause(failure: Failure) -> BaseException | None:
    if not failure.exception:
        return None
    from map_reduce.util.secret_values import reveal  # late: only a failed job needs it

    try:
        cause = unpickle(reveal(failure.exception))
    except Exception:  # noqa: BLE001  # unpickling runs the user's class; the message is enough
        return None
    return cause if isinstance(cause, BaseException) else None
