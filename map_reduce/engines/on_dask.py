"""Runs calls as tasks of Dask. Bytes that they keep are results in Dask.

A call is two tasks, however much it reads. A result that it reads whole is a dependency. Parts of
results it fetches itself, with one request to each worker that has some: as dependencies, they
would need a task for each pair of a map and a reduce task.

Replicated bytes are no results, which Dask would compute again. They are data, like scattered data,
with a key for each copy, since Dask deletes second copies of one key. A worker takes its copy in
its event loop, so the copy does not wait for the tasks that run there.
"""

from __future__ import annotations

import logging
import pickle
import random
import uuid
import zlib
from collections.abc import Sequence
from concurrent.futures import CancelledError, Future
from typing import Any, NamedTuple

import distributed
from distributed.comm.addressing import get_address_host
from distributed.utils import sync

from map_reduce.engines import EngineCall, EngineFunction, Returned
from map_reduce.errors import BlockMissingError, ClusterError, ConfigError, NoNodeError

SCATTERED_BYTES_MIN = 1 << 20
"""Larger arguments go directly to a worker, not through the scheduler."""

COPY_S_MAX = 600.0

Results = tuple[bytes, bytes]
Cut = tuple[tuple[str, ...], int, int]  # the keys of equal results, and a range of their bytes
_log = logging.getLogger(__name__)


class DaskKept(NamedTuple):
    """Dask's future of both results of a call, or those of their copies; and the size of the
    second result. ``checksum``: of the first result, if copies will be made. It shows whether Dask
    has run the call again."""

    futures: tuple[Any, ...]
    size_bytes: int
    is_replicated: bool = False
    checksum: int | None = None

    @property
    def keys(self) -> tuple[str, ...]:
        return tuple(future.key for future in self.futures)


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

    @property
    def workers(self) -> frozenset[str]:
        return frozenset(self._client.nthreads())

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
                f"Dask cannot connect to {where}: {error}. For TLS, set the certificates in "
                "Dask's setting distributed.comm.tls, or pass a distributed.Client that has them"
            ) from error

    def submit(self, calls: Sequence[EngineCall]) -> Sequence[Future[Returned]]:
        return [self._start(call) for call in calls]

    def _start(self, call: EngineCall) -> Future[Returned]:
        ranges = []
        needed = {}
        for kept, first, last in call.slices:
            ranges.append((kept.keys, first, last))
            # A task that reads one result runs where that is, so no more than its part travels.
            if not kept.is_replicated and (
                last - first == kept.size_bytes or len(call.slices) == 1
            ):
                needed[kept.keys] = kept.futures[0]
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

    def replicate(self, kept: DaskKept) -> DaskKept:
        """See ``Engine``. The second copy goes to another machine, if there is one."""
        holders = self._client.sync(self._client.scheduler.who_has, keys=kept.keys)
        copies = {holders[each.key][0]: each for each in kept.futures if holders.get(each.key)}
        if not copies:
            raise BlockMissingError("no Dask worker has the data")
        holder = next(iter(copies))
        if not kept.is_replicated:
            copies = {holder: self._copy(kept, holder)}
        if len(copies) == 1 and (others := [*self.workers - {holder}]):
            apart = [each for each in others if get_address_host(each) != get_address_host(holder)]
            other = random.choice(apart or others)
            copies[other] = self._copy(DaskKept((copies[holder],), kept.size_bytes), other)
        return DaskKept((*copies.values(),), kept.size_bytes, True)

    def _copy(self, kept: DaskKept, worker: str) -> Any:
        """Let a worker take a copy. Returns its future, without which Dask deletes it."""
        future: Any = distributed.Future(f"map-reduce-part-{uuid.uuid4().hex}", self._client)
        whole = kept.keys, 0, kept.size_bytes
        self._client.run(
            _take_copy,
            whole,
            kept.checksum,
            future.key,
            self._client.id,
            workers=[worker],
            callback_timeout=COPY_S_MAX,
        )
        return future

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
        results = self._results
        self._results = None
        if not self.set_running_or_notify_cancel():
            return
        try:
            told, size_bytes = reply.result()
            checksum = zlib.crc32(told) if self._call.is_replicated else None
            self.set_result(Returned(told, DaskKept((results,), size_bytes, checksum=checksum)))
        except BaseException as error:  # noqa: BLE001  raised by result()
            # Dask keeps the error as long as its future, to which the frames refer.
            self.set_exception(error.with_traceback(None))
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
    holders = await worker.scheduler.who_has(keys=[key for keys, _, _ in cuts for key in keys])
    wanted: dict[str, list[Cut]] = {}
    for cut in cuts:
        if not (addresses := [address for key in cut[0] for address in holders.get(key, ())]):
            raise ClusterError("no Dask worker has the output of an earlier task")
        address = worker.address if worker.address in addresses else random.choice(addresses)
        wanted.setdefault(address, []).append(cut)
    here = wanted.pop(worker.address, [])
    pieces = dict(zip(here, _cut(here, worker), strict=True))
    for address, there in wanted.items():
        # The request of Client.run, which itself would send the bytes through the scheduler.
        answer = await worker.rpc(address).run(
            function=pickle.dumps(_cut), args=pickle.dumps((there,)), kwargs=pickle.dumps({})
        )
        if answer["status"] != "OK":
            raise ClusterError(f"{address} no longer has the output of an earlier task")
        pieces.update(zip(there, answer["result"], strict=True))
    return pieces


def _cut(cuts: Sequence[Cut], dask_worker: Any) -> list[bytes]:
    data = dask_worker.data
    return [data[max(keys, key=data.__contains__)][1][first:last] for keys, first, last in cuts]


async def _take_copy(
    whole: Cut, checksum: int | None, key: str, client: str, dask_worker: Any
) -> None:
    """Fetch bytes, and keep them for a client. ``Client.scatter`` makes the same two requests."""
    if checksum is not None and zlib.crc32(dask_worker.data[whole[0][0]][0]) != checksum:
        raise BlockMissingError("Dask lost the output of a task and recomputed it")
    pieces = await _fetch(dask_worker, [whole])
    sizes = dask_worker.update_data({key: (b"", pieces[whole])})["nbytes"]
    await dask_worker.scheduler.update_data(
        who_has={key: [dask_worker.address]}, nbytes=sizes, client=client
    )
