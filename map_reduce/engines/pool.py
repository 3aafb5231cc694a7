"""Runs an embedded node's attempts on Dask, Ray or Spark workers.

    submit ──▶ batch ──▶ Engine.submit ──▶ host.attempt on some worker
                             │
    ended(outcome) ◀─ reply ─┴─ kept: the output of a map, or a part of a stage's output

A single thread communicates with the engine and the node. Other threads post their requests to it
as events. Attempts that are submitted in quick succession are sent as one batch, because some
engines, such as Spark, work best with a few large requests.

The input of reduce tasks and later stages, and data that several tasks read (large functions,
datasets and persisted items), stays in the engine until it is no longer needed. Workers also cache
large functions and side inputs on their disks (``input_cache.py``).

If a call fails in the engine, the pool first determines which of its inputs are lost, and then
resubmits the attempt. Lost uploads are repeated, lost map outputs are reported to the scheduler,
and stage parts are replicated again (``stage_parts.py``).
"""

from __future__ import annotations

import itertools
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Future
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any
from weakref import WeakKeyDictionary

import msgspec
from msgspec.structs import replace

from map_reduce.engines import Engine, EngineCall, Returned, Slice, host
from map_reduce.engines.clean_ups import EngineCleanUps
from map_reduce.engines.input_cache import SharedFile, compute_key, split_functions
from map_reduce.engines.size import EngineSize, await_reply
from map_reduce.engines.stage_parts import (
    PartCopier,
    StagePart,
    drop_traceback,
    make_lost_part_failure,
    with_part_name,
)
from map_reduce.engines.stored_objects import StoredBytes, keep, probe
from map_reduce.engines.worker_retries import SiteRegistry, SiteSearch
from map_reduce.errors import BlockMissingError, ClusterError, Refused
from map_reduce.messages import (
    AttemptId,
    Failed,
    Failure,
    FileStamp,
    FileVisibility,
    MapOutput,
    MapWork,
    Outcome,
    ReduceWork,
    Running,
    WholeWork,
    names,
)
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.splits import BlockText, get_largest_block_name, get_split_chunks
from map_reduce.util.scratch import remove_abandoned
from map_reduce.workers.interface import Assignment, entry_path, matches

BATCH_PAUSE_S = 0.003
"""A batch of attempts is sent to the engine once no event has occurred for this long."""

BATCH_PAUSES_MAX = 10
"""Maximum time to collect a batch of attempts, as a multiple of the pause."""

RESENDS_MAX = 3
"""Maximum number of times that an attempt is resubmitted after its call fails in the engine."""

MISSES_MAX = 2
"""Number of cache misses after which an attempt is sent with all of its files."""

JOIN_WAIT_S = 10.0
_log = logging.getLogger(__name__)


class UploadNeeded(Exception):
    """Raised with a ``SharedFile`` that an attempt needs in the engine."""


class EnginePool:
    """A ``WorkerPool`` that runs attempts on an engine, and stores intermediate output there.

    Args:
        engine: the engine, which is closed with the pool.
        hash_seed: the hash seed of the worker processes.
        scratch: an existing folder for results.
    """

    def __init__(self, engine: Engine, *, hash_seed: int, scratch: Path) -> None:
        self.size = EngineSize(engine, lambda: [*self._tasks])
        self.slots = self.size.at_once
        self._engine = engine
        self._sites = SiteRegistry(engine)
        self._copier = PartCopier(engine)
        self._clean_ups = EngineCleanUps(engine)
        self._hash_seed = hash_seed
        self._scratch = scratch
        self._numbers = itertools.count()
        # The lock protects _tasks and _closed.
        self._lock = threading.Lock()
        # The unfinished attempts. The future is None until the attempt is sent to the engine.
        self._tasks: dict[Assignment, Future[Returned] | None] = {}
        self._closed = False
        self._events: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        # Whether the latest input seems to be on a network disk. Workers verify what they read.
        self._has_network_disk = False
        # Only the pool's own thread modifies the attributes below.
        self._batch: list[Assignment] = []
        self._kept: dict[str, StoredBytes] = {}
        self._resends: dict[str, Counter[int]] = {}  # job -> attempt number -> resubmissions
        # For each cache key, the number of calls that contained the file, minus the cache misses.
        self._sends: Counter[str] = Counter()
        self._misses: WeakKeyDictionary[Assignment, int] = WeakKeyDictionary()
        # The first failure of each attempt that is waiting to be retried on other sites.
        self._failures: WeakKeyDictionary[Assignment, host.HostedOutcome] = WeakKeyDictionary()
        # The attempts that are waiting for each upload in progress.
        self._awaiting_upload: dict[str, list[Assignment]] = {}
        self._thread = threading.Thread(target=self._run, name="map-reduce-engine", daemon=True)
        self._thread.start()

    def watch_size(self, resized: Callable[[int], None]) -> None:
        """Call ``resized`` with the number of slots, now and whenever the engine's size changes."""

        def changed() -> None:
            self.slots = self.size.at_once
            self._sites.record_worker_change()
            self._events.put(self._repair_parts)
            resized(self.slots)

        resized(self.slots)
        self.size.follow(changed)

    def submit(self, task: Assignment) -> None:
        """Queue an attempt; see :class:`map_reduce.workers.interface.WorkerPool`.

        Requeued records and printed lines are reported only when the attempt finishes.
        """
        with self._lock:
            if self._closed:
                raise Refused("the node is stopping and accepts no more tasks")
            task.number = next(self._numbers)
            self._tasks[task] = None
        self._events.put(partial(self._batch.append, task))

    def expect(self, tasks: int | None = None) -> None:
        """Do nothing, because the engine manages its own workers."""

    def expect_pipelines(self) -> None:
        """Do nothing, because the engine manages its own workers."""

    def stop(self, job_id: str, *further: str | int) -> None:
        """Cancel the matching attempts. If only a job id is given, also release the job's data."""
        with self._lock:
            for task in [t for t in self._tasks if matches(t.order.attempt, job_id, *further)]:
                task.stopped = True
                future = self._tasks.pop(task)
                if future is not None:
                    self._events.put(partial(_cancel, task, future))
        if not further:
            self._events.put(partial(self._forget, names.job_prefix(job_id)))
            self._events.put(partial(self._clean_ups.end_job, job_id))

    def withdraw(self, attempt: AttemptId) -> bool:
        """Return False, because the engine may start a queued attempt at any time."""
        return False

    def forget_outputs(self, prefixes: Sequence[str]) -> None:
        """Release the outputs and side inputs whose names start with one of the prefixes."""
        self._events.put(partial(self._forget, *prefixes))

    def has(self, name: str) -> bool:
        """Return whether this pool stores a stage part under the given block name."""
        return isinstance(self._kept.get(name), StagePart)

    def running(self) -> tuple[Running, ...]:
        """Return all unfinished attempts, since only the engine knows which have started."""
        with self._lock:
            return tuple(Running(t.order.attempt, 0, 0) for t in self._tasks if not t.is_check)

    def busy(self) -> int:
        with self._lock:
            return len(self._tasks)

    def close(self) -> None:
        """Cancel all attempts without reporting them, and close the engine.

        Raises:
            RuntimeError: the engine or a callback has blocked the pool's thread for 10 s.
        """
        with self._lock:
            if self._closed:
                return
            self._closed = True
            for task, future in self._tasks.items():
                if future is not None:
                    self._events.put(partial(_cancel, task, future))
            self._tasks.clear()
        self.size.close()
        self._events.put(None)
        self._thread.join(JOIN_WAIT_S)
        self._copier.close()
        # Release the data, because a cluster that the user owns keeps running.
        self._kept.clear()
        self._engine.close()
        # Stop any local workers too, because some engines run their calls in this process.
        host.HOST.leave()
        # A local engine may have killed its workers, which leaves their cached files behind.
        remove_abandoned()
        if self._thread.is_alive():
            raise RuntimeError("the engine does not answer")

    def sees(self, files: Sequence[FileStamp]) -> FileVisibility:
        """Return whether the engine's workers see the same files as this process.

        Submits one check per slot, up to a limit. The files count as unseen if a check fails.
        """
        call = EngineCall(host.check_files, msgspec.msgpack.encode(tuple(files)))
        try:
            checks = self._engine.submit([call] * min(max(1, self.size.slots), 16))
            decode = msgpack_decoder(FileVisibility).decode
            replies = [decode(await_reply(check)) for check in checks]
            # The worker that sees the least decides.
            seen = min(replies, key=msgspec.structs.astuple)
            self._has_network_disk = seen.on_other_device
            return seen
        except Exception as error:  # noqa: BLE001  an engine can raise anything
            _log.warning("the engine's workers could not be asked for files: %s", error)
            return FileVisibility(all_seen=False)

    def _run(self) -> None:
        pause_s = getattr(self._engine, "batch_pause_s", BATCH_PAUSE_S)
        since_s = 0.0
        while True:
            try:
                event = self._events.get(timeout=pause_s if self._batch else None)
            except Empty:
                self._send_batch()
                continue
            if event is None:
                return
            if not self._batch:
                since_s = time.monotonic()
            try:
                event()
            except Exception:  # noqa: BLE001  the thread must continue
                _log.exception("an event of an engine could not be processed")
            # Otherwise the event would keep its call's data alive in the engine until the next
            # event.
            del event
            if self._batch and time.monotonic() - since_s > BATCH_PAUSES_MAX * pause_s:
                self._send_batch()

    def _send_batch(self) -> None:
        """Send the collected attempts to the engine."""
        tasks = []
        calls = []
        # Clear the list in place, because queued events refer to its append method.
        batch = [*self._batch]
        self._batch.clear()
        for task in batch:
            if task.stopped:
                continue
            work = task.order.work
            sources = work.sources if isinstance(work, ReduceWork) else ()
            if lost := [source for source in sources if source.name not in self._kept]:
                self._report(task, host.make_lost_sources_failure(lost), None)
                continue
            try:
                call = self._build_call(task)
                if failure := self._failures.pop(task, None):
                    search = SiteSearch(self._engine, self._sites, call, failure)
                    self._watch_future(task, call, search.future, is_search=True)
                else:
                    calls.append(call)
                    tasks.append(task)
            except UploadNeeded as needed:
                self._upload(task, *needed.args)
            except Exception as error:  # noqa: BLE001  the attempt needs an outcome
                self._report_engine_error(task, error)
        if not tasks:
            return
        try:
            futures = self._engine.submit(calls)
        except Exception as error:  # noqa: BLE001  an engine can raise anything
            for task, call in zip(tasks, calls, strict=True):
                self._resend(task, call.slices, error)
            return
        for task, call, future in zip(tasks, calls, futures, strict=True):
            self._watch_future(task, call, future)

    def _watch_future(
        self, task: Assignment, call: EngineCall, future: Future[Returned], is_search: bool = False
    ) -> None:
        """Process a task's outcome once its call, or its retry on other sites, has finished."""
        with self._lock:
            wanted = task in self._tasks
            if wanted:
                self._tasks[task] = future
        if wanted:
            self._when_done(future, self._on_call_finished, task, call, is_search)
        else:
            _cancel(task, future)

    def _when_done(self, future: Future[Any], handler: Callable[..., None], *args: Any) -> None:
        """Call ``handler(*args, future)`` in the pool's thread once the future is done."""
        future.add_done_callback(lambda done: self._events.put(partial(handler, *args, done)))

    def _build_call(self, task: Assignment) -> EngineCall:
        """Build the engine call for a task. Raise UploadNeeded if shared input is missing."""
        order = task.order
        local = task.local
        work = task.order.work
        slices: list[Slice] = []
        shared = _list_shared_files(task)
        gapped = {gap.path for gap in local.gaps}
        keys = [compute_key(file, has_gaps=file.path in gapped) for file in shared]
        can_omit = self._misses.get(task, 0) < MISSES_MAX and task not in self._failures
        cached = set(filter(None, keys))
        omitted = {key for key in cached if can_omit and self._sends[key] >= self.size.slots}
        uploads = [file for file, key in zip(shared, keys, strict=True) if key not in omitted]
        passed: tuple[bytes, ...] = ()
        if local.split is not None:
            assert isinstance(work, MapWork | WholeWork)
            keys.append("")
            block = get_largest_block_name(work.split)
            # Several tasks read a divided split, a dataset or another job's result. An engine
            # without replication may store uploads in this process, which would save nothing.
            is_divided = getattr(work, "first", 0) and self._copier.can_replicate
            if self._has_network_disk and can_omit and isinstance(work.split, BlockText):
                keys[-1] = digest_of(local.split.read_bytes()).hex()
                omitted.add(keys[-1])
            elif block and (is_divided or not block.startswith(order.attempt.job_id)):
                chunks = digest_of(msgspec.msgpack.encode(get_split_chunks(work.split)))
                uploads.append(SharedFile(block + chunks.hex(), local.split))
            else:
                passed = (local.split.read_bytes(),)
        files = [*(file.path for file in shared), local.split]
        gaps = []
        checksums = []
        for gap in local.gaps:
            number = files.index(gap.path)
            if keys[number] not in omitted:
                part = self._kept[gap.name]
                slices.append(whole := part.slice())
                gaps.append(host.HostedGap(number, gap.offset, part.checksums(whole)))
        for file in uploads:
            if file.name not in self._kept:
                raise UploadNeeded(file)
            slices.append(self._kept[file.name].slice())
        self._sends.update(cached - omitted)
        if isinstance(work, ReduceWork):
            for source in work.sources:
                output = self._kept[source.name]
                slices.append(output.slice(source.offset, source.length_bytes))
                checksums.append(output.checksums(slices[-1]))
        elif local.sources:
            passed = tuple(s.path.read_bytes() if s.path.name else b"" for s in local.sources)
        if order.skipping is not None:
            # Leave it to SiteSearch to try other workers after a failure. The scheduler's own probe
            # attempt would not reach every site.
            skipping = replace(order.skipping, has_other_nodes=True, keeps_output=False)
            order = replace(order, skipping=skipping)
        hosted = host.HostedAttempt(
            order,
            self._hash_seed,
            functions=local.functions is not None,
            split=local.split is not None,
            passed=passed,
            slots=self.size.slots_per_process,
            checksums=tuple(checksums),
            gaps=tuple(gaps),
            keeps_part=order.is_intermediate and self._copier.can_replicate,
            keys=tuple(keys),
            omitted=tuple(omitted),
        )
        stop = partial(host.stop, order.attempt)
        is_shuffled = isinstance(work, MapWork) and work.partitions > 1
        argument = msgspec.msgpack.encode(hosted)
        is_replicated = hosted.keeps_part and not is_shuffled
        return EngineCall(host.attempt, argument, tuple(slices), stop, is_replicated)

    def _upload(self, task: Assignment, file: SharedFile) -> None:
        """Upload shared input, and hold the task back until the upload has finished."""
        waiting = self._awaiting_upload.setdefault(file.name, [])
        waiting.append(task)
        if len(waiting) > 1:
            return
        try:
            data = file.read()
            future = self._engine.submit([EngineCall(keep, data)])[0]
        except Exception as error:  # noqa: BLE001  an engine can raise anything
            self._upload_failed(file.name, error)
            return
        self._when_done(future, self._upload_done, file.name, len(data))

    def _upload_done(self, name: str, size_bytes: int, future: Future[Returned]) -> None:
        try:
            self._kept[name] = StoredBytes(future.result().kept, [size_bytes])
        except (Exception, CancelledError) as error:  # noqa: BLE001  an engine can raise anything
            self._upload_failed(name, error)
        else:
            waiting = self._awaiting_upload.pop(name)
            self._batch += waiting
            # The data may have been released during the upload, and would then never be freed.
            if all(task.stopped for task in waiting):
                del self._kept[name]

    def _upload_failed(self, name: str, error: BaseException) -> None:
        for task in self._awaiting_upload.pop(name, []):
            self._resend(task, (), error)

    def _resend(self, task: Assignment, slices: Sequence[Slice], error: BaseException) -> None:
        """Resubmit an attempt whose call failed, after checking which of its inputs still exist."""
        # The traceback's frames would keep the call's data alive in the engine.
        error.__traceback__ = None
        if task.stopped:
            return
        resends = self._resends.setdefault(names.job_prefix(task.order.attempt.job_id), Counter())
        resends[task.number] += 1
        if resends[task.number] > RESENDS_MAX:
            # Assume that a stage part is lost, since not every engine can report that explicitly.
            if task.local.gaps:
                self._report(task, make_lost_part_failure(task.order), None)
            else:
                self._report_engine_error(task, error)
            return
        _log.info("resubmitting %s to the engine: %r", task.order.display_attempt_id, error)
        read = {id(span.kept) for span in slices}
        suspects = {
            name: each
            for name, each in self._kept.items()
            if id(each.kept) in read and not isinstance(each, StagePart)
        }
        parts = []
        for gap in task.local.gaps:
            if isinstance(part := self._kept.get(gap.name), StagePart):
                self._copier.replicate(part)
                parts.append((gap.name, part))
        try:
            probe(self._engine, suspects.values())
        except Exception as probe_error:  # noqa: BLE001  an engine can raise anything
            self._report_engine_error(task, probe_error)
        else:
            self._await_probes(task, [*suspects.items(), *parts])

    def _repair_parts(self) -> None:
        """Replicate all stored stage parts again, to replace any lost copies."""
        for each in self._kept.values():
            if isinstance(each, StagePart):
                self._copier.replicate(each)

    def _await_probes(self, task: Assignment, suspects: list[tuple[str, StoredBytes]]) -> None:
        """Wait for the probes of a task's inputs, drop the lost inputs, and requeue the task.

        If a stage part is lost, the task fails instead.
        """
        while suspects:
            name, each = suspects[-1]
            assert each.probe is not None
            if not each.probe.done():
                self._when_done(each.probe, lambda _: self._await_probes(task, suspects))
                return
            error = CancelledError() if each.probe.cancelled() else each.probe.exception()
            if isinstance(each, StagePart):
                if isinstance(error, BlockMissingError):
                    # The probes' callbacks refer to this list, and would keep its data alive.
                    suspects.clear()
                    self._report(task, make_lost_part_failure(task.order), None)
                    return
            elif error is not None and self._kept.get(name) is each:
                del self._kept[name]
            suspects.pop()
        self._batch.append(task)

    def _on_call_finished(
        self, task: Assignment, call: EngineCall, is_search: bool, future: Future[Returned]
    ) -> None:
        if task.stopped:
            drop_traceback(future)
            return
        try:
            returned = future.result()
            hosted = msgpack_decoder(host.HostedOutcome).decode(returned.told)
        except (Exception, CancelledError) as error:  # noqa: BLE001  an engine can raise anything
            self._resend(task, call.slices, error)
            return
        if hosted.missing:
            # Only a split's key is omitted without having been sent.
            if not all(key in self._sends for key in hosted.missing):
                self._has_network_disk = False
            # Unlike -=, this keeps the keys whose count drops to zero.
            self._sends.subtract(self._sends & Counter(hosted.missing))
            self._misses[task] = self._misses.get(task, 0) + 1
            self._batch.append(task)
            return
        outcome = hosted.outcome
        self._sites.record_response(hosted.site)
        if not is_search and isinstance(outcome, Failed) and outcome.is_local:
            # Build a new call, because the other sites may not have cached the omitted files.
            self._failures[task] = hosted
            self._batch.append(task)
            return
        if hosted.part_bytes:
            name = names.result(task.order.attempt)
            self._kept[name] = part = StagePart(returned.kept, hosted.part_bytes, hosted.checksums)
            self._when_done(self._copier.replicate(part), self._on_replicated, task, hosted, name)
            return
        if isinstance(outcome, MapOutput) and outcome.kept is None:
            name = names.map_output(task.order.attempt)
            self._kept[name] = StoredBytes(returned.kept, outcome.sizes, hosted.checksums)
            hosted = replace(hosted, outcome=replace(outcome, name=name))
        self._deliver(task, hosted)

    def _on_replicated(
        self, task: Assignment, hosted: host.HostedOutcome, name: str, future: Future[None]
    ) -> None:
        """Report an attempt once its output is replicated, or resubmit it if replication failed."""
        try:
            future.result()
        except (Exception, CancelledError) as error:  # noqa: BLE001  an engine can raise anything
            self._kept.pop(name, None)
            self._resend(task, (), error)
            return
        if not task.stopped:
            self._deliver(task, replace(hosted, outcome=with_part_name(hosted.outcome, name)))

    def _deliver(self, task: Assignment, hosted: host.HostedOutcome) -> None:
        """Pass an attempt's output, other files, printed lines and outcome to the node."""
        output = None
        if hosted.result is not None:
            output = task.delivery_path(self._scratch)
            output.write_bytes(hosted.result)
        for name, data in hosted.files:
            path = entry_path(self._scratch, task.number, name)
            path.write_bytes(data)
            task.made_entry(name, path)
        if hosted.lines:
            task.wrote(hosted.lines)
        self._report(task, self._clean_ups.register(task.order.attempt.job_id, hosted), output)

    def _report_engine_error(self, task: Assignment, error: BaseException) -> None:
        reason = str(error) or "it was cancelled or lost"
        if "No module named 'map_reduce" in reason:
            reason += "; install map-reduce on all of the engine's workers"
        attempt = task.order.display_attempt_id
        message = f"the engine could not run {attempt}: {type(error).__name__}: {reason}"
        self._report(task, Failed(Failure(ClusterError.__name__, message), retry=True), None)

    def _report(self, task: Assignment, outcome: Outcome, output: Path | None) -> None:
        with self._lock:
            wanted = self._tasks.pop(task, self) is not self
        if wanted:
            task.ended(outcome, output)
        elif output is not None:
            output.unlink()

    def _forget(self, *prefixes: str) -> None:
        for prefix in prefixes:
            self._resends.pop(prefix, None)
        for name in [name for name in self._kept if name.startswith(prefixes)]:
            del self._kept[name]


def _list_shared_files(task: Assignment) -> list[SharedFile]:
    """Return the files of a task's functions, their arrays and the side inputs, in that order."""
    order = task.order
    files = []
    if task.local.functions is not None:
        assert order.functions.ref is not None
        files += split_functions(order.functions.ref.name, task.local.functions)
    for side, path in zip(order.side_inputs, task.local.side_inputs, strict=True):
        [prefix] = names.stage_prefixes(order.attempt.job_id, (), [side.stage])
        files.append(SharedFile(prefix + path.name, path))
    return files


def _cancel(task: Assignment, future: Future[Returned]) -> None:
    future.cancel()
    # Stop the attempt locally too, because some engines run their calls in this process.
    host.stop(task.order.attempt)
