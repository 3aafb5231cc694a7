"""Runs calls as tasks of Dask. Bytes that they keep are results in Dask."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from concurrent.futures import Future
from operator import itemgetter
from typing import Any

import distributed

from map_reduce.engines import EngineCall, Returned
from map_reduce.errors import NoNodeError

SCATTERED_BYTES_MIN = 1 << 20
"""Larger arguments go directly to a worker, not through the scheduler."""


class DaskEngine:
    """The cluster of a ``distributed.Client`` (an ``Engine``).

    Args:
        client: the client; it stays open unless ``owned``.
    """

    def __init__(self, client: Any, *, owned: bool = False) -> None:
        self._client = client
        self._owned = owned
        if not client.nthreads():
            with contextlib.suppress(TimeoutError, distributed.TimeoutError):
                client.wait_for_workers(1, timeout=10)
        self.slots = sum(client.nthreads().values())
        if not self.slots:
            raise NoNodeError(f"the Dask cluster at {client.scheduler.address} has no workers")

    @classmethod
    def at(cls, address: str) -> DaskEngine:
        """Connect to a scheduler at ``HOST:PORT``.

        Raises:
            NoNodeError: no scheduler answers there.
        """
        try:
            return cls(distributed.Client(f"tcp://{address}", set_as_default=False), owned=True)
        except OSError as error:  # includes TimeoutError
            raise NoNodeError(f"no Dask scheduler answers at {address}: {error}") from error

    def submit(self, calls: Sequence[EngineCall]) -> Sequence[Future[Returned]]:
        return [self._start(call) for call in calls]

    def _start(self, call: EngineCall) -> Future[Returned]:
        argument: Any = call.argument
        if len(argument) >= SCATTERED_BYTES_MIN:
            argument = self._client.scatter(argument, hash=False)
        data = [self._client.submit(_cut, *piece, pure=False) for piece in call.slices]
        results = self._client.submit(call.function, argument, data, pure=False)
        return DaskFuture(self._client, call, results)

    def close(self) -> None:
        if self._owned:
            self._client.close()


class DaskFuture(Future[Returned]):
    """The future of a call. ``results`` is Dask's future of both results."""

    def __init__(self, client: Any, call: EngineCall, results: Any) -> None:
        super().__init__()
        self._client = client
        self._call = call
        self._results = results
        self._reply = client.submit(itemgetter(0), results, pure=False)
        self._reply.add_done_callback(self._ended)

    def _ended(self, reply: Any) -> None:
        results, self._results = self._results, None
        if not self.set_running_or_notify_cancel():
            return
        try:
            self.set_result(Returned(reply.result(), results))
        except BaseException as error:  # noqa: BLE001  raised by result()
            self.set_exception(error)
        self._reply = None

    def cancel(self) -> bool:
        """Cancel the call. Dask itself would let a running task continue."""
        cancelled = super().cancel()
        if cancelled:
            self._client.cancel([self._reply, self._results])
            self._client.run(self._call.stop, on_error="ignore")
        return cancelled


def _cut(results: tuple[bytes, bytes], first: int, last: int) -> bytes:
    return results[1][first:last]
