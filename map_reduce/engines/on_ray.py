"""Runs engine calls as Ray tasks, and stores their output in Ray's object store.

Each Ray node has its own store, so the nodes are the workers that can lose data. Ray does not
recompute an object whose task allows no retries. Replicated data consists of such objects on two
nodes.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, NamedTuple

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from map_reduce.engines import EngineCall, EngineFunction, Returned, Slice
from map_reduce.errors import BlockMissingError, NoNodeError

COPY_S_MAX = 600.0

CHECK_S_MAX = 120.0
"""Timeout for checking a busy node, on which Ray must first start another worker process."""

TASK_NAME = "map_reduce_task"


class RayCopy(NamedTuple):
    """A copy of a call's output in one Ray node's object store."""

    node: str
    reference: Any
    size_bytes: int


RayKept = tuple[RayCopy, ...]


class RayEngine:
    """An ``Engine`` for the Ray cluster that this process is connected to.

    Args:
        owned: whether to disconnect when the engine is closed.
    """

    slots_per_process = 1

    def __init__(self, *, owned: bool = False) -> None:
        self._owned = owned
        self._call = ray.remote(num_returns=2, name=TASK_NAME)(_call)
        self._call_once = self._call.options(max_retries=0)
        self._read_ranges = ray.remote(name=TASK_NAME)(_read_ranges)
        # These tasks request no CPU, so that they do not wait for the calls on their node.
        self._copy = ray.remote(num_returns=2, max_retries=0, num_cpus=0)(_copy)
        self._has_running_task = ray.remote(num_cpus=0)(_has_running_task)

    @property
    def slots(self) -> int:
        return int(ray.cluster_resources().get("CPU", 0))

    @property
    def workers(self) -> frozenset[str]:
        return frozenset(_list_nodes())

    @classmethod
    def at(cls, address: str) -> RayEngine:
        """Connect to a Ray cluster's client server at ``HOST:PORT``.

        An empty address selects the cluster that this process is already connected to, or else one
        that Ray discovers or starts.

        Raises:
            NoNodeError: the cluster does not respond.
        """
        if ray.is_initialized() and not address:
            return cls()
        try:
            ray.init(f"ray://{address}" if address else None, log_to_driver=False)
        except Exception as error:  # Ray raises many different exception types.
            where = f" at {address}" if address else ""
            raise NoNodeError(
                f"cannot reach a Ray cluster{where}: {type(error).__name__}: {error}"
            ) from error
        return cls(owned=True)

    def submit(self, calls: Sequence[EngineCall]) -> Sequence[Future[Returned]]:
        chunks = self._slice_inputs(calls)
        futures = []
        for call in calls:
            task = self._call_once if call.is_replicated else self._call
            reply, kept = task.remote(call.function, call.argument, *map(chunks.get, call.slices))
            futures.append(RayFuture(reply, kept))
        return futures

    def _slice_inputs(self, calls: Sequence[EngineCall]) -> dict[Slice, Any]:
        """Extract the byte ranges that the calls read from stored objects.

        One Ray task per stored object extracts the ranges for all calls. An object that is read in
        full is passed directly, so that Ray transfers it only once to each node.
        """
        wanted: dict[RayKept, list[Slice]] = {}
        for call in calls:
            for span in call.slices:
                wanted.setdefault(span.kept, []).append(span)
        chunks: dict[Slice, Any] = {}
        alive = self.workers if any(len(kept) > 1 for kept in wanted) else frozenset()
        for kept, requests in wanted.items():
            copy = random.choice([each for each in kept if each.node in alive] or kept)
            ranges = [(first, last) for _, first, last in requests]
            references = [copy.reference] * len(ranges)
            if set(ranges) != {(0, copy.size_bytes)}:
                references = self._read_ranges.options(num_returns=len(requests)).remote(
                    copy.reference, ranges
                )
                # Ray returns a lone result unwrapped.
                if len(ranges) == 1:
                    references = [references]
            chunks.update(zip(requests, references, strict=True))
        return chunks

    def replicate(self, kept: RayKept) -> RayKept:
        """Ensure that two live Ray nodes have a copy of the data, if possible. See ``Engine``."""
        cpus = _list_nodes()
        copies = tuple(copy for copy in kept if copy.node in cpus)
        if not copies:
            raise BlockMissingError("no Ray node has the data")
        if len(copies) == 1 and (others := [node for node in cpus if node != copies[0].node]):
            node = random.choice([node for node in others if cpus[node]] or others)
            done, reference = _on_node(self._copy, node).remote(copies[0].reference)
            ray.get(done, timeout=COPY_S_MAX)
            copies += (RayCopy(node, reference, copies[0].size_bytes),)
        return copies

    def is_busy(self) -> bool:
        """Return whether other work occupies all slots."""
        if ray.available_resources().get("CPU", 0) >= 1:
            return False
        checks = [_on_node(self._has_running_task, node).remote() for node in self.workers]
        return not any(ray.get(checks, timeout=CHECK_S_MAX))

    def close(self) -> None:
        if self._owned:
            ray.shutdown()


class RayFuture(Future[Returned]):
    """The future of a call on Ray. ``reply`` and ``kept`` are Ray object references."""

    def __init__(self, reply: Any, kept: Any) -> None:
        super().__init__()
        self._reply = reply
        self._kept = kept
        reply.future().add_done_callback(self._on_reply)

    def _on_reply(self, reply: Future[tuple[bytes, str, int]]) -> None:
        kept = self._kept
        self._kept = None
        if not self.set_running_or_notify_cancel():
            return
        if (error := reply.exception()) is not None:
            self.set_exception(error)
        else:
            data, node, size_bytes = reply.result()
            self.set_result(Returned(data, (RayCopy(node, kept, size_bytes),)))

    def cancel(self) -> bool:
        """Cancel the call. Ray interrupts running tasks."""
        cancelled = super().cancel()
        if cancelled:
            ray.cancel(self._reply)
        return cancelled


def _list_nodes() -> dict[str, float]:
    """Return the number of CPUs of each live Ray node, keyed by node id."""
    return {n["NodeID"]: n["Resources"].get("CPU", 0) for n in ray.nodes() if n["Alive"]}


def _on_node(task: Any, node: str) -> Any:
    return task.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False))


def _has_running_task() -> bool:
    """Return whether a process title on this machine shows one of our tasks.

    Ray's state API would require the dashboard, which is optional.
    """
    # Ray bundles psutil, so it is importable only after Ray.
    import psutil

    return any(TASK_NAME in str(each.info) for each in psutil.process_iter(["cmdline"]))


def _call(
    function: EngineFunction, argument: bytes, *data: bytes
) -> tuple[tuple[bytes, str, int], bytes]:
    reply, kept = function(argument, data)
    return (reply, ray.get_runtime_context().get_node_id(), len(kept)), kept


def _copy(kept: bytes) -> tuple[None, bytes]:
    return None, kept


def _read_ranges(kept: bytes, ranges: Sequence[tuple[int, int]]) -> Any:
    chunks = [kept[first:last] for first, last in ranges]
    return chunks if len(chunks) > 1 else chunks[0]
