"""Runs calls as tasks of Ray. Bytes that they keep are objects in its store."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any

import ray

from map_reduce.engines import EngineCall, EngineFunction, Returned
from map_reduce.errors import NoNodeError


class RayEngine:
    """The cluster that this process is connected to (an ``Engine``).

    Args:
        owned: whether to disconnect at the end.
    """

    slots_per_process = 1

    def __init__(self, *, owned: bool = False) -> None:
        self._owned = owned
        self._call = ray.remote(num_returns=2)(_call)
        self._cut = ray.remote(_cut)

    @property
    def slots(self) -> int:
        return int(ray.cluster_resources().get("CPU", 0))

    @classmethod
    def at(cls, address: str) -> RayEngine:
        """Connect to a cluster's client server at ``HOST:PORT``. "": the cluster that this process
        is connected to, or that Ray finds or starts itself.

        Raises:
            NoNodeError: no cluster answers there.
        """
        if ray.is_initialized() and not address:
            return cls()
        try:
            if address:
                ray.init(f"ray://{address}", log_to_driver=False)
            else:
                ray.init(log_to_driver=False)
        except Exception as error:  # of many kinds
            where = f" at {address}" if address else ""
            raise NoNodeError(
                f"no Ray cluster answers{where}: {type(error).__name__}: {error}"
            ) from error
        return cls(owned=True)

    def submit(self, calls: Sequence[EngineCall]) -> Sequence[Future[Returned]]:
        pieces = self._pieces(calls)
        futures = []
        for call, data in zip(calls, pieces, strict=True):
            reply, kept = self._call.remote(call.function, call.argument, *data)
            futures.append(RayFuture(reply, kept))
        return futures

    def _pieces(self, calls: Sequence[EngineCall]) -> list[list[Any]]:
        """Cut the data that each call reads, where it is: once for all calls that read it."""
        wanted: dict[Any, list[tuple[int, int, int, int]]] = {}
        for number, call in enumerate(calls):
            for place, (kept, first, last) in enumerate(call.slices):
                wanted.setdefault(kept, []).append((number, place, first, last))
        pieces: list[list[Any]] = [[None] * len(call.slices) for call in calls]
        for kept, cuts in wanted.items():
            places = [(first, last) for _, _, first, last in cuts]
            references = self._cut.options(num_returns=len(cuts)).remote(kept, places)
            for (number, place, _, _), piece in zip(cuts, _as_list(references), strict=True):
                pieces[number][place] = piece
        return pieces

    def close(self) -> None:
        if self._owned:
            ray.shutdown()


class RayFuture(Future[Returned]):
    """The future of a call. ``reply`` and ``kept`` are Ray's references."""

    def __init__(self, reply: Any, kept: Any) -> None:
        super().__init__()
        self._reply = reply
        self._kept = kept
        reply.future().add_done_callback(self._ended)

    def _ended(self, reply: Future[bytes]) -> None:
        kept, self._kept = self._kept, None
        if not self.set_running_or_notify_cancel():
            return
        if (error := reply.exception()) is not None:
            self.set_exception(error)
        else:
            self.set_result(Returned(reply.result(), kept))

    def cancel(self) -> bool:
        """Cancel the call. Ray interrupts running tasks."""
        cancelled = super().cancel()
        if cancelled:
            ray.cancel(self._reply)
        return cancelled


def _as_list(references: Any) -> list[Any]:
    """Always return a list. Ray returns a single result without one."""
    return references if isinstance(references, list) else [references]


def _call(function: EngineFunction, argument: bytes, *data: bytes) -> tuple[bytes, bytes]:
    return function(argument, data)


def _cut(kept: bytes, places: Sequence[tuple[int, int]]) -> Any:
    pieces = [kept[first:last] for first, last in places]
    return pieces if len(pieces) > 1 else pieces[0]
