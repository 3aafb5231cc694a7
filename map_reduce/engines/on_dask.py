"""Runs calls as tasks of Dask. Bytes that they keep are results in Dask.

A call is two tasks, however much it reads. A result that it reads whole is a dependency. Parts of
results it fetches itself, with one request to each worker that has some: as dependencies, they
would need a task for each pair of a map and a reduce task.
"""

from __future__ import annotations

import logging
import pickle
from collections.abc import Sequence
from concurrent.futures import CancelledError, Future
from typing import Any, NamedTuple

import distributed
from distributed.utils import sync

from map_reduce.engines import EngineCall, EngineFunction, Returned
from map_reduce.errors import ClusterError, ConfigError, NoNodeError

SCATTERED_BYTES_MIN = 1 << 20
"""Larger arguments go directly to a worker, not through the scheduler."""

Results = tuple[bytes, bytes]
Cut = tuple[str, int, int]  # the key of a result, and the range of its kept bytes
_log = logging.getLogger(__name__)


class DaskKept(NamedTuple):
    """Dask's future of both results of a call, and the size of the second."""

    results: Any
    size_bytes: int


class DaskEngine:
    """The cluster of a ``distributed.Client`` (an ``Engine``).

    Args:
        client: the client; it stays open unless ``owned``.
    """

    def __init__(self, client: Any, *, owned: bool = False) -> None:
        self._client = client
        self._owned = owned

    @property
    def slots(self) -> int:
        return sum(self._client.nthreads().values())

    @property
    def slots_per_process(self) -> int:
        return max(self._client.nthreads().values(), default=1)

    @classmethod
    def at(cls, where: Any) -> DaskEngine:
        """Connect to the scheduler at a ``tcp://`` or ``tls://`` address, or of a cluster object.

        Raises:
            NoNodeError: no scheduler answers there.
            ConfigError: Dask's settings do not fit the address.
        """
        try:
            return cls(distributed.Client(where, set_as_default=False), owned=True)
        except OSError as error:  # includes TimeoutError
            raise NoNodeError(f"no Dask scheduler answers at {where}: {error}") from error
        except (TypeError, RuntimeError) as error:
            raise ConfigError(
                f"Dask cannot connect to {where}: {error}. For TLS, name the certificates in "
                "Dask's setting distributed.comm.tls, or pass a distributed.Client that has them"
            ) from error

    def submit(self, calls: Sequence[EngineCall]) -> Sequence[Future[Returned]]:
        return [self._start(call) for call in calls]

    def _start(self, call: EngineCall) -> Future[Returned]:
        ranges, needed = [], {}
        for kept, first, last in call.slices:
            ranges.append((kept.results.key, first, last))
            # A task that reads one result runs where that is, so no more than its part travels.
            if last - first == kept.size_bytes or len(call.slices) == 1:
                needed[kept.results.key] = kept.results
        # Dask would take keys in a task's arguments for dependencies.
        plan = pickle.dumps((ranges, [*needed]))
        argument = self._send(call.argument)
        try:
            results = self._client.submit(
                _call, call.function, argument, plan, *needed.values(), pure=False
            )
            return DaskFuture(self._client, call, results)
        except CancelledError as error:  # a dependency is lost, which must not fail other calls
            failed: Future[Returned] = Future()
            failed.set_exception(error)
            return failed

    def _send(self, argument: bytes) -> Any:
        """Return what stands for an argument in a task."""
        if len(argument) >= SCATTERED_BYTES_MIN and self.slots:
            try:
                return self._client.scatter(argument, hash=False)
            except (OSError, distributed.TimeoutError) as error:
                _log.info("no worker took an argument, so it goes to the scheduler: %s", error)
        return argument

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
        self._reply = client.submit(_summarize, results, pure=False)
        self._reply.add_done_callback(self._ended)

    def _ended(self, reply: Any) -> None:
        results, self._results = self._results, None
        if not self.set_running_or_notify_cancel():
            return
        try:
            told, size_bytes = reply.result()
            self.set_result(Returned(told, DaskKept(results, size_bytes)))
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


def _summarize(results: Results) -> tuple[bytes, int]:
    return results[0], len(results[1])


def _call(function: EngineFunction, argument: bytes, plan: bytes, *needed: Results) -> Results:
    cuts, keys = pickle.loads(plan)
    here = dict(zip(keys, needed, strict=True))
    pieces = {cut: here[cut[0]][1][cut[1] : cut[2]] for cut in cuts if cut[0] in here}
    if elsewhere := [cut for cut in cuts if cut not in pieces]:
        worker = distributed.get_worker()
        pieces |= sync(worker.loop, _fetch, worker, elsewhere)
    return function(argument, [pieces[cut] for cut in cuts])


async def _fetch(worker: Any, cuts: Sequence[Cut]) -> dict[Cut, bytes]:
    """Fetch parts of results directly from the workers that have them."""
    holders = await worker.scheduler.who_has(keys=[key for key, _, _ in cuts])
    wanted: dict[str, list[Cut]] = {}
    for cut in cuts:
        if not (addresses := holders.get(cut[0])):
            raise ClusterError("no worker of Dask has the output of a map")
        wanted.setdefault(addresses[0], []).append(cut)
    pieces: dict[Cut, bytes] = {}
    for address, there in wanted.items():
        # The request of Client.run, which itself would send the bytes through the scheduler.
        answer = await worker.rpc(address).run(
            function=pickle.dumps(_cut), args=pickle.dumps((there,)), kwargs=pickle.dumps({})
        )
        if answer["status"] != "OK":
            raise ClusterError(f"{address} no longer has the output of a map")
        pieces.update(zip(there, answer["result"], strict=True))
    return pieces


def _cut(cuts: Sequence[Cut], dask_worker: Any) -> list[bytes]:
    return [dask_worker.data[key][1][first:last] for key, first, last in cuts]
