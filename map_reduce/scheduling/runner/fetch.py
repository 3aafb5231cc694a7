"""Fetches an attempt's input into local files before the attempt takes a slot.

To the driver, a fetch is a single blocking step (``scheduling/effects.py``). Most of a job's data
passes through this module, and resuming a generator for each chunk would slow it down. The job
simulator has its own fetcher.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Protocol
from urllib.parse import quote

import msgspec

from map_reduce.dht.blocks.service import RingBlocks
from map_reduce.dht.blocks.store import BlockStore
from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import MapReduceError
from map_reduce.messages import (
    AttemptId,
    BlockRef,
    CheckWork,
    CountWork,
    Failed,
    Failure,
    LaneWork,
    MapWork,
    ReduceWork,
    SampleWork,
    SideInput,
    Split,
    StartAttempt,
    WholeWork,
    get_split_block,
    get_split_chunks,
    names,
)
from map_reduce.messages.identifiers import Address, digest_of
from map_reduce.messages.local_files import (
    SMALL_BYTES_MAX,
    LocalEntry,
    LocalGap,
    LocalInput,
    LocalSource,
)
from map_reduce.scheduling.effects import Steps, as_steps
from map_reduce.scheduling.jobs.stored_state import StageEnd
from map_reduce.scheduling.runner.peer_limits import ShuffleLinks
from map_reduce.scheduling.runner.shuffle import SOURCES, LostSource, ShuffleClient
from map_reduce.system.files import discard_file, remove_tree, replace_file

if TYPE_CHECKING:
    from map_reduce.cache.store import CacheStore
    from map_reduce.scheduling.runner.call_journals import CallJournals

log = logging.getLogger(__name__)

BLOCK_IN_MEMORY_BYTES_MAX = 16 << 20
"""Maximum size of a block that is concatenated in memory. Larger blocks go through a file."""

IsWanted = Callable[[StartAttempt], bool]
"""Callback that returns whether an attempt is still needed."""


class InputFetcher(Protocol):
    """Interface for fetching the input of attempts. Nodes use :class:`NodeInputFetcher`."""

    def find_functions_file(self, job_id: str) -> Path | None:
        """Return the file with a job's functions, or None if it has not been fetched."""

    def fetch(self, order: StartAttempt) -> Steps[LocalInput]:
        """Fetch an attempt's input. Can raise OSError, or a MapReduceError such as LostSource."""

    def share_split(self, order: StartAttempt) -> None:
        """Keep a running attempt's split file, so that other tasks can reuse it."""

    def forget(self, attempt: AttemptId) -> None:
        """Delete the files that were fetched for an attempt."""

    def stop(self, attempt: AttemptId) -> None: ...

    def forget_job(self, job_id: str) -> None: ...

    def forget_stages(self, job_id: str, ended: Iterable[int], unread: Iterable[int]) -> None:
        """Delete the fetched files of stages that are no longer needed.

        This deletes the shared splits of the ``ended`` stages, and the side inputs that the
        ``unread`` stages produced.
        """

    def close(self) -> None: ...


class NodeInputFetcher:
    """Fetches the input for the attempts of one node.

    Args:
        links: the links over which map outputs are fetched. The caller closes them.
        scratch: a folder for fetched files. The caller deletes it.
        wanted: returns whether an attempt is still needed.
        now_s: returns the monotonic time in seconds.
        cache: the cache store, for jobs that use the cache.
        journals: returns the call journals, for jobs that have any.
        is_remote: only set if the workers run on an engine. It returns whether they already have
            the named block. Such blocks are not fetched, and neither are map outputs.
    """

    def __init__(
        self,
        peers: Peers,
        blocks: RingBlocks,
        store: BlockStore,
        links: ShuffleLinks,
        scratch: Path,
        wanted: IsWanted,
        now_s: Callable[[], float],
        *,
        cache: CacheStore | None = None,
        journals: Callable[[], CallJournals] | None = None,
        is_remote: Callable[[str], bool] | None = None,
    ) -> None:
        self._cache = cache
        self._journals = journals
        self._is_remote = is_remote
        self._blocks = blocks
        self._is_wanted = wanted
        self._shuffle = ShuffleClient(peers, store, links, wanted, now_s)
        self._scratch = scratch
        self._attempts_with_folder: set[AttemptId] = set()
        self._jobs_with_folder: set[str] = set()  # ids of jobs and of checks
        self._shared_locks: dict[
            str, dict[str, threading.Lock]
        ] = {}  # keyed by job id, then file name

    def _job_folder(self, job_id: str) -> Path:
        """Return the folder for all files that are fetched for a job or a check.

        No other node uses the folder, so it can be deleted as a whole.
        """
        return self._scratch / f"of-{quote(job_id, safe='')}"

    def folder(self, attempt: AttemptId) -> Path:
        return self._job_folder(attempt.job_id) / f"{attempt.phase}-{names.attempt_suffix(attempt)}"

    def forget(self, attempt: AttemptId) -> None:
        """Delete the fetched files that only this attempt uses."""
        if attempt in self._attempts_with_folder:
            self._attempts_with_folder.discard(attempt)
            folder = self.folder(attempt)
            try:
                discard_file(folder / SOURCES)
                os.rmdir(folder)
            except OSError:
                # The folder is not empty yet, so delete it recursively.
                remove_tree(folder)

    def stop(self, attempt: AttemptId) -> None:
        self._shuffle.stop(lambda other: other == attempt)

    def close(self) -> None:
        """Stop fetching map outputs, and reject all later requests."""
        self._shuffle.close()

    def forget_job(self, job_id: str) -> None:
        """Stop fetching a job's map outputs, and delete all fetched files of the job or check."""
        self._shuffle.stop(lambda attempt: attempt.job_id == job_id)
        for attempt in [
            attempt for attempt in tuple(self._attempts_with_folder) if attempt.job_id == job_id
        ]:
            self._attempts_with_folder.discard(attempt)
        self._shared_locks.pop(job_id, None)
        if job_id in self._jobs_with_folder:
            self._jobs_with_folder.discard(job_id)
            remove_tree(self._job_folder(job_id))

    def forget_stages(self, job_id: str, ended: Iterable[int], unread: Iterable[int]) -> None:
        """Delete the fetched files of stages that are no longer needed.

        This deletes the shared splits of the ``ended`` stages, and the side inputs that the
        ``unread`` stages produced.
        """
        folder = self._job_folder(job_id)
        prefixes = (*(f"split-{n}-" for n in ended), *(f"side-{n}-" for n in unread))
        try:
            paths = [Path(entry) for entry in os.scandir(folder) if entry.name.startswith(prefixes)]
        except FileNotFoundError:
            # Nothing was fetched, or the job has just finished.
            return
        for path in paths:
            discard_file(path)

    def _make_folder(self, order: StartAttempt) -> Path:
        self._attempts_with_folder.add(order.attempt)
        self._jobs_with_folder.add(order.attempt.job_id)
        folder = self.folder(order.attempt)
        folder.mkdir(parents=True, exist_ok=True)
        return folder

    def find_functions_file(self, job_id: str) -> Path | None:
        """Return the file with a job's functions, or None if it has not been fetched."""
        path = self._functions_path(job_id)
        return path if path.exists() else None

    def fetch(self, order: StartAttempt) -> Steps[LocalInput]:
        """Fetch all input of an attempt into local files.

        Raises:
            LostSource: a map output cannot be fetched.
            MapReduceError: a block cannot be fetched, or the attempt is no longer needed.
        """
        return as_steps(partial(self._fetch, order))

    def _fetch(self, order: StartAttempt) -> LocalInput:
        side_inputs = tuple(self._fetch_side_input(order, side) for side in order.side_inputs)
        entries = tuple(self._fetch_entries(order))
        local = self._fetch_attempt_input(order)._replace(side_inputs=side_inputs, entries=entries)
        if self._is_remote is not None:
            local = local._replace(gaps=tuple(self._find_gaps(order, local)))
        return self._attach_journals(order, local)

    def _find_gaps(self, order: StartAttempt, local: LocalInput) -> Iterator[LocalGap]:
        """Yield the blocks that :meth:`_join` has omitted from an attempt's files."""
        files = dict(zip(local.side_inputs, map(self._list_chunks, order.side_inputs), strict=True))
        if isinstance(order.work, MapWork | WholeWork) and local.split is not None:
            block = get_split_block(order.work.split)
            files[local.split] = get_split_chunks(order.work.split) if block is None else [block]
        for path, chunks in files.items():
            offset = 0
            for chunk in chunks:
                if isinstance(chunk, bytes):
                    offset += len(chunk)
                elif self._is_needed(chunk):
                    offset += chunk.content_bytes
                else:
                    yield LocalGap(path, offset, chunk.name)

    def _is_needed(self, block: BlockRef) -> bool:
        return self._is_remote is None or not self._is_remote(block.name)

    def _join(self, pieces: Iterable[bytes | BlockRef], path: Path) -> Path:
        """Concatenate byte strings and blocks into a file.

        Blocks that the remote workers already have are omitted.
        """
        with open(path, "wb") as file:
            for piece in pieces:
                if isinstance(piece, bytes):
                    file.write(piece)
                elif self._is_needed(piece) and piece.content_bytes <= BLOCK_IN_MEMORY_BYTES_MAX:
                    file.write(self._blocks.get(piece))
                elif self._is_needed(piece):
                    fetched = self._blocks.fetch(piece, path.with_name("piece"))
                    with open(fetched, "rb") as block_file:
                        file.writelines(iter(partial(block_file.read, 1 << 20), b""))
                    discard_file(fetched)
        return path

    def _attach_journals(self, order: StartAttempt, local: LocalInput) -> LocalInput:
        """Return ``local`` with the call journals of earlier attempts added, if there are any."""
        work = order.work
        attempt = order.attempt
        if not isinstance(work, MapWork) or work.calls is None or self._journals is None:
            return local
        if not work.calls.is_repeat:
            return local
        folder = self._make_folder(order)
        return local._replace(journals=self._journals().fetch(attempt, work, folder))

    def _fetch_entries(self, order: StartAttempt) -> Iterator[LocalEntry | None]:
        """Fetch the cache entries for an attempt's split, and yield one item per cached range.

        The item is None if the entry is unavailable or starts before the attempt's first record.
        Small entries stay in memory, because creating and deleting a file would take longer than
        their task.
        """
        work = order.work
        if not isinstance(work, MapWork) or work.cache is None:
            return
        budget_bytes = SMALL_BYTES_MAX
        for number, cached in enumerate(work.cache.split.ranges):
            if self._cache is None or cached.first < work.first:
                yield None
            elif cached.entry.size_bytes <= budget_bytes:
                budget_bytes -= cached.entry.size_bytes
                data = self._cache.read(cached.entry)
                yield None if data is None else LocalEntry(None, data)
            else:
                path = self._make_folder(order) / f"entry-{number}"
                yield LocalEntry(path) if self._cache.fetch(cached.entry, path) else None

    def _fetch_side_input(self, order: StartAttempt, side: SideInput) -> Path:
        """Concatenate the parts of a side input into one file, which later attempts reuse."""
        path = self._side_input_path(order.attempt.job_id, side)
        return self._fetch_shared(order, path, lambda new: self._join(self._list_chunks(side), new))

    def _fetch_shared(self, order: StartAttempt, path: Path, write: Callable[[Path], Path]) -> Path:
        """Fetch a file once for all attempts of a job.

        Besides saving traffic, this lets workers share large arrays, for which they must memory-map
        the same file.
        """
        locks = self._shared_locks.setdefault(order.attempt.job_id, {})
        with locks.setdefault(path.name, threading.Lock()):
            if not path.exists():
                replace_file(write(self._make_folder(order) / "shared"), path)
        return path

    def _list_chunks(self, side: SideInput) -> Sequence[bytes | BlockRef]:
        end = StageEnd.decode(self._blocks.get(side.end))
        return [part.ref or part.inline for part in (end.samples if side.is_sample else end.parts)]

    def _side_input_path(self, job_id: str, side: SideInput) -> Path:
        """Return the local path of a side input.

        The file name includes the name of the stage's summary block, because a stage can be rerun.
        """
        kind = "sample" if side.is_sample else "output"
        end = side.end.name.rpartition("/")[2]
        return self._job_folder(job_id) / f"side-{side.stage}-{kind}-{end}"

    def _fetch_attempt_input(self, order: StartAttempt) -> LocalInput:
        functions = self._fetch_functions(order)
        work = order.work
        if isinstance(work, ReduceWork):
            if self._is_remote is not None:
                return LocalInput(functions)
            sources = self._shuffle.fetch(order, work, lambda: self._make_folder(order))
            return LocalInput(functions, None, sources)
        if isinstance(work, CheckWork | CountWork | LaneWork):
            return LocalInput(functions)
        if isinstance(work, SampleWork):
            return LocalInput(functions, None, self._fetch_splits(order, work))
        if not _is_stored(work.split):
            return LocalInput(functions)
        is_range = isinstance(work, MapWork) and (work.first > 0 or work.last is not None)
        if is_range and self._is_remote is None:
            return LocalInput(functions, self._fetch_shared_split(order, work.split))
        # An undivided split is deleted with its attempt, so that a node does not accumulate a copy
        # of the stage's whole input.
        path = self._make_folder(order) / "split"
        return LocalInput(functions, self._write_split(work.split, path))

    def _write_split(self, split: Split, path: Path) -> Path:
        block = get_split_block(split)
        if block is not None and self._is_needed(block):
            return self._blocks.fetch(block, path)
        return self._join(get_split_chunks(split), path)

    def _fetch_shared_split(self, order: StartAttempt, split: Split) -> Path:
        """Fetch a split once for all tasks that read a range of its records."""

        def write(path: Path) -> Path:
            if self._is_wanted(order):
                self._write_split(split, path)
            # If the job has finished in the meantime, nothing would ever delete the shared file.
            if not self._is_wanted(order):
                raise MapReduceError(f"{order.display_attempt_id} is no longer wanted")
            return path

        return self._fetch_shared(order, self._shared_split_path(order.attempt, split), write)

    def share_split(self, order: StartAttempt) -> None:
        """Keep a running attempt's split file, so that other tasks can reuse it.

        The tasks that take over some of the attempt's records read the same split.
        """
        work = order.work
        attempt = order.attempt
        if not isinstance(work, MapWork) or not _is_stored(work.split):
            return
        try:
            os.link(self.folder(attempt) / "split", self._shared_split_path(attempt, work.split))
        except OSError as error:
            # The split is already shared, the job has finished, or hard links are not supported.
            log.debug("the split of %s was not linked: %s", attempt, error)

    def _shared_split_path(self, attempt: AttemptId, split: Split) -> Path:
        """Return the local path of a split that several tasks share.

        The name includes a digest, because a rerun of the stage can have different splits.
        """
        content = msgspec.msgpack.encode((get_split_block(split), get_split_chunks(split)))
        name = f"split-{attempt.stage}-{digest_of(content).hex()}"
        return self._job_folder(attempt.job_id) / name

    def _fetch_functions(self, order: StartAttempt) -> Path | None:
        if order.functions.ref is None:
            return None
        path = self._functions_path(order.attempt.job_id)
        return self._fetch_shared(order, path, partial(self._blocks.fetch, order.functions.ref))

    def _functions_path(self, job_id: str) -> Path:
        return self._job_folder(job_id) / "functions"

    def _fetch_splits(self, order: StartAttempt, work: SampleWork) -> tuple[LocalSource, ...]:
        """Fetch the blocks of a sample's splits, and return a local source for each split.

        A split without a block gets an empty path.
        """
        sources = []
        for number, split in enumerate(work.splits):
            path = Path()
            if (block := get_split_block(split)) is not None:
                path = self._blocks.fetch(block, self._make_folder(order) / f"split-{number}")
            elif chunks := get_split_chunks(split):
                path = self._join(chunks, self._make_folder(order) / f"split-{number}")
            sources.append(LocalSource(path, 0, 0))
        return tuple(sources)


def _is_stored(split: Split) -> bool:
    return get_split_block(split) is not None or bool(get_split_chunks(split))


def fetch_failure(node: Address, order: StartAttempt, error: Exception) -> Failed:
    """Return the outcome for an attempt that ``node`` could not pass to a worker."""
    if not isinstance(error, MapReduceError | OSError):
        log.exception("%s could not be started", order.attempt)
    lost = (error.source,) if isinstance(error, LostSource) else ()
    kind = "BlockMissingError" if isinstance(error, MapReduceError) else "ClusterError"
    message = f"node {node} could not fetch what {order.display_attempt_id} needs: {error}"
    return Failed(
        Failure(kind, message), retry=True, lost_sources=lost, is_local=isinstance(error, OSError)
    )
