"""Translates errors raised while iterating over the results of ``server.map`` or a pipeline."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import TYPE_CHECKING, TypeVar

from map_reduce.client.reporting.tracebacks import ShortTraceback
from map_reduce.errors import (
    ClusterError,
    JobError,
    JobLostError,
    UserCodeError,
    without_stop_iteration,
)

if TYPE_CHECKING:
    from map_reduce.session.cluster import Session

T = TypeVar("T")


def iterate_while_open(session: Session, results: Iterator[T]) -> Generator[T, None, None]:
    """Yield the results, and raise a helpful error if closing the server aborts the run."""
    try:
        with ShortTraceback():
            yield from results
    except (JobError, ClusterError):
        if not session.is_closed:
            raise
        raise JobLostError(
            "the ServerInterface was closed before this loop had all its results. Put the loop "
            "inside the `with` block, or call list() on the results there"
        ) from None
    except RuntimeError as error:
        cause = error.__cause__
        if not (isinstance(cause, UserCodeError) and isinstance(cause, StopIteration)):
            raise
        raise without_stop_iteration(cause) from cause.original
