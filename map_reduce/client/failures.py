"""Turns a failure that was sent as data back into an exception."""

from __future__ import annotations

from map_reduce import errors
from map_reduce.messages import Failure
from map_reduce.shipping.items import unpickle


def to_exception(failure: Failure) -> errors.MapReduceError:
    """Return the exception for a failure, with the user's own exception as its cause if it has
    one."""
    error_type = getattr(errors, failure.kind, None)
    if not (isinstance(error_type, type) and issubclass(error_type, errors.MapReduceError)):
        return errors.JobError(f"{failure.kind}: {failure.message}")
    if issubclass(error_type, errors.UserCodeError):
        from map_reduce.pickling.own_objects import take_error  # late: only a failed job needs it

        if (own := take_error(failure.exception)) is not None:  # a debugger can enter its frames
            error = errors.with_type_of(error_type, failure.message, own)
            return error.with_traceback(own.__traceback__)
        return errors.with_type_of(error_type, failure.message, _unpickle_cause(failure))
    return error_type(failure.message)


def _unpickle_cause(failure: Failure) -> BaseException | None:
    if not failure.exception:
        return None
    from map_reduce.util.secret_values import reveal  # late: only a failed job needs it

    try:
        cause = unpickle(reveal(failure.exception))
    except Exception:  # noqa: BLE001  # unpickling runs the user's class; the message is enough
        return None
    return cause if isinstance(cause, BaseException) else None
