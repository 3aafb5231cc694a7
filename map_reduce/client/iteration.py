"""Words the errors and the state of a loop over results, for ``server.map`` and for pipelines."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from itertools import chain
from typing import TYPE_CHECKING, Any, TypeVar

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


class MapResults(chain[T]):
    """A generator that says in a notebook what it is. ``chain`` adds no Python call for an item."""

    def __init__(self, results: Generator[T, None, None]) -> None:
        self._results = results

    def close(self) -> None:
        """Cancel the calls that have not ended."""
        self._results.close()

    def send(self, value: None) -> T:
        return self._results.send(value)

    def throw(self, *error: Any) -> T:
        return self._results.throw(*error)

    def __repr__(self) -> str:
        import inspect

        state = inspect.getgeneratorstate(self._results)
        if state == inspect.GEN_CREATED:
            return (
                "<server.map: nothing has run yet. Write list(server.map(...)), or loop over it, "
                "to make the calls>"
            )
        if state == inspect.GEN_CLOSED:
            return "<server.map: it has ended, and has no more results>"
        return "<server.map: it has begun. Loop over it for the remaining results>"


def while_open(session: Session, results: Iterator[T]) -> Generator[T, None, None]:
    """Yield the results of a run that ends with the server, and say so if it has."""
    try:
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
