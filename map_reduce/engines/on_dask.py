"""Runs engine calls as Dask tasks, and stores their output as Dask results.

Each call takes two tasks, regardless of how much it reads. A result that the call reads in full is
a dependency. The call fetches slices of other results itself, with one request per worker that
holds any. As dependencies, the slices would need one task for each pair of a map task and a reduce
task.

Replicated output is not stored as a task result, because Dask would recompute it. It is stored like
scattered data, with a separate key for each copy, since Dask deletes extra replicas of a key. A
worker fetches its copy in its event loop, so the copy does not wait for the worker's running tasks.

Dask can only load a spilled result as a whole. So the first request for a slice of a spilled result
copies the result to a plain file, in which later requests can seek.

A task's data can take a quarter of a worker's memory. Output is therefore stored as a memoryview,
which Dask receives and unspills without the copy that it makes of ``bytes``.
"""

from __future__ import annotations

import asyncio
import logging
import pickle
import random
import threading
import uuid
import zlib
from collections.abc import Sequence
from concurrent.futures import CancelledError, Future
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import distributed
from distributed.comm.addressing import get_address_host
from distributed.spill import SpillBuffer
from distributed.utils import sync
from distributed.worker import get_data_from_worker

from map_reduce.engines import EngineCall, EngineFunction, Returned
from map_reduce.engines.dask_cluster import DaskCluster
from map_reduce.errors import BlockMissingError, ClusterError, ConfigError, NoNodeError
from map_reduce.system.files import discard_file

SCATTERED_BYTES_MIN = 1 << 20
"""Minimum size of an argument that is sent directly to a worker, bypassing the scheduler."""

COPY_S_MAX = 600.0

Results = tuple[bytes, Any]
# The keys of identical copies of a result, and a byte range within that result.
ResultRange = tuple[tuple[str, ...], int, int]
_log = logging.getLogger(__name__)


class DaskOutputRef(NamedTuple):
    """A reference to a call's output that is stored in Dask.

    Attributes:
        futures: the Dask future of the call's (reply, output) pair, or the futures of its copies.
        size_bytes: the size of the output.
        checksum: the checksum of the reply, if the output will be replicated. It reveals whether
            Dask has rerun the call.
    """

    futures: tuple[Any, ...]
    size_bytes: int
    is_replicated: bool = False
    checksum: int | None = None

    @property
    def keys(self) -> tuple[str, ...]:
        return tuple(future.key for future in self.futures)


class DaskEngine(DaskCluster):
    """An ``Engine`` for the cluster of a ``distributed.Client``.

    Args:
        client: the Dask client. It is closed with the engine only if ``owned`` is true.
    """

    def __init__(self, client: Any, *, owned: bool = False) -> None:
        super().__init__(client)
        self._owned = owned
        self._receiving: dict[str, threading.Lock] = {}

    @property
    def slots_per_process(self) -> int:
        return max(self._usable.values(), default=1)

    @property
    def workers(self) -> frozenset[str]:
        return frozenset(self.survey())

    @property
    def slot_memory_bytes(self) -> int:
        """The smallest memory limit per thread, or 0 if a worker has no limit."""
        workers = self.client.scheduler_info()["workers"].values()
        memory = (each["memory_limit"] // each["nthreads"] for each in workers)
        return min(memory, default=0)

    @classmethod
    def at(cls, where: Any) -> DaskEngine:
        """Connect to a Dask scheduler, given a ``tcp://`` or ``tls://`` URL or a cluster object.

        Raises:
            NoNodeError: the scheduler does not respond.
            ConfigError: Dask's settings are incompatible with the URL.
        """
        try:
            return cls(distributed.Client(where, set_as_default=False), owned=True)
        except OSError as error:  # This includes TimeoutError.
            raise NoNodeError(f"cannot reach a Dask scheduler at {where}: {error}") from error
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
            # Dask runs a task with a single dependency on the worker that holds the dependency. So
            # the transferred data is never larger than the slice.
            if not kept.is_replicated and (
                last - first == kept.size_bytes or len(call.slices) == 1
            ):
                needed[ranges[-1]] = kept.futures[0]
        # Pickle the keys, because Dask would treat keys in a task's arguments as dependencies.
        plan = pickle.dumps((ranges, [*needed]))
        argument = self._send(call.argument)
        try:
            results = self.evaluate(
                "map_reduce",
                "__import__('pickle').loads(function)(*inputs)",
                function=pickle.dumps(partial(_call, call.function)),
                inputs=[argument, plan, *needed.values()],
            )
            return DaskFuture(self, call, results)
        except CancelledError as error:
            # A dependency is lost. Fail only this call, not the others in the batch.
            failed: Future[Returned] = Future()
            failed.set_exception(error)
            return failed

    def _send(self, argument: bytes) -> Any:
        """Scatter a large argument and return its future. Return other arguments unchanged."""
        if len(argument) >= SCATTERED_BYTES_MIN and self.slots:
            try:
                return self.client.scatter(argument, hash=False)
            except (OSError, distributed.TimeoutError) as error:
                _log.info(
                    "cannot scatter an argument to the workers; sending it through the "
                    "scheduler: %s",
                    error,
                )
        return argument

    def replicate(self, kept: DaskOutputRef) -> DaskOutputRef:
        """Copy the data to a second worker, preferably on another machine. See ``Engine``."""
        holders = self.client.sync(self.client.scheduler.who_has, keys=kept.keys)
        copies = {holders[each.key][0]: each for each in kept.futures if holders.get(each.key)}
        if not copies:
            raise BlockMissingError("no Dask worker has the data")
        holder = next(iter(copies))
        if not kept.is_replicated:
            copies = {holder: self._copy(kept, holder)}
        if len(copies) == 1 and (others := [*self.workers - {holder}]):
            apart = [each for each in others if get_address_host(each) != get_address_host(holder)]
            other = random.choice(apart or others)
            # A new worker gets copies of many parts, which together can exceed its memory.
            with self._receiving.setdefault(other, threading.Lock()):
                copies[other] = self._copy(DaskOutputRef((copies[holder],), kept.size_bytes), other)
        return DaskOutputRef((*copies.values(),), kept.size_bytes, is_replicated=True)

    def _copy(self, kept: DaskOutputRef, worker: str) -> Any:
        """Copy data to a worker. Dask deletes the copy once the returned future is released."""
        future: Any = distributed.Future(f"map-reduce-part-{uuid.uuid4().hex}", self.client)
        self.client.run(
            _store_copy,
            (kept.keys, 0, kept.size_bytes),
            kept.checksum,
            future.key,
            self.client.id,
            workers=[worker],
            callback_timeout=COPY_S_MAX,
        )
        return future

    def close(self) -> None:
        self._is_closed = True
        self._placeholders = []
        if self._owned:
            self.client.close()


class DaskFuture(Future[Returned]):
    """The future of a call on Dask. ``results`` is Dask's future of the (reply, output) pair."""

    def __init__(self, cluster: DaskCluster, call: EngineCall, results: Any) -> None:
        super().__init__()
        self._cluster = cluster
        self._call = call
        self._results = results
        self._reply = cluster.evaluate("map_reduce_reply", "pair[0], len(pair[1])", pair=results)
        self._reply.add_done_callback(self._on_reply)

    def _on_reply(self, reply: Any) -> None:
        results = self._results
        self._results = None
        if not self.set_running_or_notify_cancel():
            return
        try:
            if reply.status == "error":
                # The call may have run on a new worker without map-reduce, which retries must skip.
                self._cluster.survey()
            data, size_bytes = reply.result()
            checksum = zlib.crc32(data) if self._call.is_replicated else None
            self.set_result(
                Returned(data, DaskOutputRef((results,), size_bytes, checksum=checksum))
            )
        except BaseException as error:  # noqa: BLE001  result() re-raises it
            # Drop the traceback: its frames refer to the Dask future, and Dask keeps the error
            # alive for as long as that future exists.
            self.set_exception(error.with_traceback(None))
        self._reply = None

    def cancel(self) -> bool:
        """Cancel the call and stop its attempt, since Dask would let a running task continue."""
        cancelled = super().cancel()
        if cancelled:
            self._cluster.client.cancel([self._reply, self._results])
            self._cluster.client.run(self._call.stop, on_error="ignore")
        return cancelled


def _call(function: EngineFunction, argument: bytes, plan: bytes, *needed: Results) -> Results:
    # Keep no reference to the inputs, so that the function can free them.
    reply, output = function(argument, _gather_inputs(plan, needed))
    return reply, memoryview(output)


def _gather_inputs(plan: bytes, needed: Sequence[Results]) -> list[bytes]:
    ranges, local = pickle.loads(plan)
    chunks = {span: pair[1][span[1] : span[2]] for span, pair in zip(local, needed, strict=True)}
    if remote := [span for span in ranges if span not in chunks]:
        worker = distributed.get_worker()
        chunks |= sync(worker.loop, _fetch, worker, remote)
    return [chunks[span] for span in ranges]


async def _fetch(worker: Any, ranges: Sequence[ResultRange]) -> dict[ResultRange, bytes]:
    """Fetch byte ranges of results directly from the workers that hold them."""
    holders = await worker.scheduler.who_has(keys=[key for keys, _, _ in ranges for key in keys])
    wanted: dict[str, list[ResultRange]] = {}
    for span in ranges:
        if not (addresses := [address for key in span[0] for address in holders.get(key, ())]):
            raise ClusterError("no Dask worker has the output of an earlier task")
        address = worker.address if worker.address in addresses else random.choice(addresses)
        wanted.setdefault(address, []).append(span)
    local = wanted.pop(worker.address, [])
    chunks = dict(zip(local, await _read_ranges(local, worker), strict=True))
    for address, remote in wanted.items():
        _free_memory(worker, sum(last - first for _, first, last in remote))
        # Make the same request as Client.run, which would route the data through the scheduler.
        try:
            response = await worker.rpc(address).run(
                function=pickle.dumps(_read_ranges),
                args=pickle.dumps((remote,)),
                kwargs=pickle.dumps({}),
            )
        except ImportError:
            # Dask has moved the results to a worker without map-reduce, which cannot slice them.
            for keys, first, last in remote:
                whole: Any = await get_data_from_worker(worker.rpc, keys, address)
                _, (_, output) = whole["data"].popitem()
                chunks[keys, first, last] = bytes(output[first:last])
            continue
        if response["status"] != "OK":
            raise ClusterError(f"{address} no longer has the output of an earlier task")
        chunks.update(zip(remote, response["result"], strict=True))
    return chunks


async def _read_ranges(ranges: Sequence[ResultRange], dask_worker: Any) -> list[bytes]:
    # Yield after each range, so that the worker can send heartbeats and manage its memory.
    return [await asyncio.sleep(0, _read_range(dask_worker, *span)) for span in ranges]


def _read_range(worker: Any, keys: Sequence[str], first: int, last: int) -> bytes:
    """Read a byte range of a result that this worker holds. Runs in the worker's event loop."""
    key = max(keys, key=worker.data.__contains__)
    path = Path(worker.local_directory, key)
    if path.exists():
        _free_memory(worker, last - first)
        with path.open("rb") as file:
            file.seek(first)
            return file.read(last - first)
    is_spilled = key in getattr(worker.data, "disk", ())
    if is_spilled:
        _free_memory(worker, worker.state.tasks[key].nbytes)
    # Reading through ``worker.data`` would move a spilled result to memory, and spill another one.
    output: bytes = (worker.data.disk if is_spilled else worker.data)[key][1]
    if last - first == len(output):
        return output
    if is_spilled:
        worker.loop.add_callback(_delete_when_released, worker, path)
        try:
            path.write_bytes(output)
        except OSError:
            # The disk is full, so later requests must load the whole result again.
            discard_file(path)
    # A view would keep the whole result in memory.
    return bytes(output[first:last])


def _free_memory(worker: Any, size_bytes: int) -> None:
    """Spill results until an allocation fits below the worker's memory target.

    Dask spills only after an allocation, by which time the nanny may have killed the worker.
    """
    data = worker.data
    while isinstance(data, SpillBuffer) and data.fast:
        if worker.monitor.get_process_memory() + size_bytes <= data.n or data.evict() < 0:
            return


async def _delete_when_released(worker: Any, path: Path) -> None:
    """Delete a result's file once Dask has dropped the result, even if the script was killed."""
    while path.name in worker.data:
        await asyncio.sleep(1)
    discard_file(path)


async def _store_copy(
    whole: ResultRange, checksum: int | None, key: str, client: str, dask_worker: Any
) -> None:
    """Fetch data and store it on this worker, using the same two requests as ``Client.scatter``."""
    if checksum is None:
        [output] = (await _fetch(dask_worker, [whole])).values()
    else:
        # This worker holds the task's result. Load it only once, because it can be spilled.
        reply, output = dask_worker.data[whole[0][0]]
        if zlib.crc32(reply) != checksum:
            raise BlockMissingError("Dask lost the output of a task and recomputed it")
    sizes = dask_worker.update_data({key: (b"", output)})["nbytes"]
    await dask_worker.scheduler.update_data(
        who_has={key: [dask_worker.address]}, nbytes=sizes, client=client
    )
