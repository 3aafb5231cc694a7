"""Runs calls as tasks of Ray. Bytes that they keep are objects in its store.

The store belongs to a node, so the nodes are the workers that can lose bytes. Ray does not compute
an object again if its task allows no retries: replicated bytes are such objects on two nodes.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from map_reduce.engines import EngineCall, EngineFunction, Returned
from map_reduce.errors import BlockMissingError, NoNodeError

COPY_S_MAX = 600.0


class RayCopy(NamedTuple):
    """Kept bytes in the store of a node."""

    node: str
    reference: Any


RayKept = tuple[RayCopy, ...]


class RayEngine:
    """The cluster that this process is connected to (an ``Engine``).

    Args:
        owned: whether to disconnect at the end.
    """

    slots_per_process = 1

    def __init__(self, *, owned: bool = False) -> None:
        self._owned = owned
        self._call = ray.remote(num_returns=2)(_call)
        self._call_once = ray.remote(num_returns=2, max_retries=0)(_call)
        self._cut = ray.remote(_cut)
        # Without a CPU, a copy does not wait for the calls that run on its node.
        self._copy = ray.remote(num_returns=2, max_retries=0, num_cpus=0)(_copy)

    @property
    def slots(self) -> int:
        return int(ray.cluster_resources().get("CPU", 0))

    @property
    def workers(self) -> frozenset[str]:
        return frozenset(_list_nodes())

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
            task = self._call_once if call.is_replicated else self._call
            reply, kept = task.remote(call.function, call.argument, *data)
            futures.append(RayFuture(reply, kept))
        return futures

    def _pieces(self, calls: Sequence[EngineCall]) -> list[list[Any]]:
        """Cut the data that each call reads, where it is: once for all calls that read it."""
        wanted: dict[RayKept, list[tuple[int, int, int, int]]] = {}
        for number, call in enumerate(calls):
            for place, (kept, first, last) in enumerate(call.slices):
                wanted.setdefault(kept, []).append((number, place, first, last))
        pieces: list[list[Any]] = [[None] * len(call.slices) for call in calls]
        alive = self.workers if any(len(kept) > 1 for kept in wanted) else frozenset()
        for kept, cuts in wanted.items():
            copy = random.choice([each for each in kept if each.node in alive] or kept)
            places = [(first, last) for _, _, first, last in cuts]
            references = self._cut.options(num_returns=len(cuts)).remote(copy.reference, places)
            for (number, place, _, _), piece in zip(cuts, _as_list(references), strict=True):
                pieces[number][place] = piece
        return pieces

    def replicate(self, kept: RayKept) -> RayKept:
        """See ``Engine``."""
        cpus = _list_nodes()
        copies = tuple(copy for copy in kept if copy.node in cpus)
        if not copies:
            raise BlockMissingError("no Ray node has the data")
        if len(copies) == 1 and (others := [node for node in cpus if node != copies[0].node]):
            node = random.choice([node for node in others if cpus[node]] or others)
            there = NodeAffinitySchedulingStrategy(node, soft=False)
            task = self._copy.options(scheduling_strategy=there)
            done, reference = task.remote(copies[0].reference)
            ray.get(done, timeout=COPY_S_MAX)
            copies += (RayCopy(node, reference),)
        return copies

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

    def _ended(self, reply: Future[tuple[bytes, str]]) -> None:
        kept = self._kept
        self._kept = None
        if not self.set_running_or_notify_cancel():
            return
        if (error := reply.exception()) is not None:
            self.set_exception(error)
        else:
            told, node = reply.result()
            self.set_result(Returned(told, (RayCopy(node, kept),)))

    def cancel(self) -> bool:
        """Cancel the call. Ray interrupts running tasks."""
        cancelled = super().cancel()
        if cancelled:
            ray.cancel(self._reply)
        return cancelled


def _as_list(references: Any) -> list[Any]:
    """Always return a list. Ray returns a single result without one."""
    return references if isinstance(references, list) else [references]


def _list_nodes() -> dict[str, float]:
    """The living nodes, with their numbers of CPUs."""
    return {n["NodeID"]: n["Resources"].get("CPU", 0) for n in ray.nodes() if n["Alive"]}


def _call(
    function: EngineFunction, argument: bytes, *data: bytes
) -> tuple[tuple[bytes, str], bytes]:
    told, kept = function(argument, data)
    return (told, ray.get_runtime_context().get_node_id()), kept


def _copy(kept: bytes) -> tuple[None, bytes]:
    return None, kept


def _cut(kept: bytes, places: Sequence[tuple[int, int]]) -> Any:
    pieces = [kept[first:last] for first, last in places]
    return pieces if len(pieces) > 1 else pieces[0]
