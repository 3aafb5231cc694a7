"""Turns a failure that was sent as data back into an exception."""

from __future__ import annotations

from map_reduce import errors
from map_reduce.messages import (
    Failure,
)
from map_reduce.shipping.items import unpickle


def error_of(failure: Failure) -> errors.MapReduceError:
    """Return the exception for a failure, with the user's own exception as its cause if it has
    one."""
    kind = getattr(errors, failure.kind, None)
    if not (isinstance(kind, type) and issubclass(kind, errors.MapReduceError)):
        return errors.JobError(f"{failure.kind}: {failure.message}")
    if issubclass(kind, errors.UserCodeError):
        return errors.with_type_of(kind, failure.message, _original(failure))
    return kind(failure.message)


def _original(failure: Failure) -> BaseException | None:
    if not failure.exception:
        return None
    try:
        original = unpickle(failure.exception)
    except Exception:  # noqa: BLE001  # unpickling runs the user's class; the message is enough
        return None
    return original if isinstance(original, BaseException) else None
