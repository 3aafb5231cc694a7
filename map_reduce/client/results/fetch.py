"""Fetches a job's results from its nodes.

Results are read part by part, so that only a few parts are in memory. The output of a reduce task
is a series of pickled ([keys], [values]) pairs (see ``execution/shuffle/segments.py``). A small
output is inlined in the job's status, and a larger one is stored in a block. Consecutive blocks are
fetched in one batch, and a large block is downloaded to a file. Each block is verified against its
digest, unless it comes from the embedded node.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

from msgspec.structs import replace

from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.cluster.outage import retry_during_outage
from map_reduce.errors import (
    BlockMissingError,
    ClusterError,
)
from map_reduce.messages import BlockRef, JobStatus, OutputPart, names
from map_reduce.pickling.constants import KeysAndValues
from map_reduce.pickling.results import LoadNext, read_result_lists
from map_reduce.session.cluster import Session
from map_reduce.shipping.items import unpickle_next
from map_reduce.system.files import DELETABLE, discard_file, remove_tree

ResultPairs = list[tuple[Any, Any]]

FETCH_BATCH_BYTES_MAX = 16 << 20


def prefetch_parts(parts: Iterable[OutputPart], session: Session) -> Iterator[OutputPart]:
    """Yield the parts, with their blocks prefetched and inlined where possible.

    Many blocks are fetched in one round trip. If a block cannot be fetched, no error is raised
    here; the code that later reads the part gets the error.
    """
    if session.is_embedded:
        yield from parts
        return
    together: list[OutputPart] = []
    size_bytes = 0
    for part in parts:
        if size_bytes + part.size_bytes > FETCH_BATCH_BYTES_MAX:
            yield from _fetch_batch(together, session)
            together = []
            size_bytes = 0
        together.append(part)
        size_bytes += part.size_bytes
    yield from _fetch_batch(together, session)


def _fetch_batch(parts: list[OutputPart], session: Session) -> Iterator[OutputPart]:
    refs = [part.ref for part in parts if part.ref and part.size_bytes <= FETCH_BATCH_BYTES_MAX]
    fetched = session.blocks.try_get_many(refs)
    for part in parts:
        data = fetched.pop(part.ref, None) if part.ref else None
        yield part if data is None else replace(part, inline=data, ref=None)


def read_part_lists(
    part: OutputPart, session: Session, job_id: str, load_next: LoadNext = unpickle_next
) -> Iterator[KeysAndValues]:
    """Yield one task's results in batches of at most a few tens of thousands.

    Raises:
        UserCodeError: the results cannot be unpickled in this process.
        ClusterError: no reachable node has the results.
    """
    with _open_part(part, session) as file:
        yield from read_result_lists(file, job_id, load_next)


def fetch_result(ref: BlockRef, path: Path, session: Session) -> Path:
    """Download one part of a job's results to ``path``, and return the path.

    Raises:
        JobLostError: the results were released, or have expired.
        ClusterError: no reachable node has the results.
    """
    try:
        return retry_during_outage(session, lambda: session.blocks.fetch(ref, path))
    except BlockMissingError:
        # If the whole job is gone, the status request raises the more helpful JobLostError.
        with contextlib.suppress(ClusterError):
            JobPoller(session, names.get_job_id(ref.name), None).status()
        raise


@contextlib.contextmanager
def _open_part(part: OutputPart, session: Session) -> Iterator[BinaryIO]:
    if part.ref is None:
        yield io.BytesIO(part.inline)
        return
    # Imported lazily, because small results are inlined in the job's final status.
    import tempfile

    folder = Path(tempfile.mkdtemp(prefix="map-reduce-results-"))
    try:
        path = fetch_result(part.ref, folder / "part", session)
        with open(path, "rb", opener=DELETABLE) as file:
            # The open file stays readable after it is unlinked, so a killed script leaves nothing
            # behind.
            discard_file(path)
            with contextlib.suppress(OSError):
                folder.rmdir()
            yield file
    finally:
        remove_tree(folder)


def read_part_pairs(part: OutputPart, session: Session, job_id: str) -> Iterator[ResultPairs]:
    """Yield one task's results in batches of pairs. See :func:`read_part_lists` for the errors."""
    for keys, values in read_part_lists(part, session, job_id):
        yield list(zip(keys, values, strict=True))


def open_parts(
    parts: Iterable[OutputPart], session: Session
) -> Generator[tuple[BinaryIO, int], None, None]:
    """Yield each part's open file and result count. The file is closed when iteration continues."""
    for part in parts:
        with _open_part(part, session) as file:
            yield file, part.records


def saved_format(status: JobStatus) -> str:
    """Return the format in which a finished job's tasks wrote its results, or "" for pairs."""
    return status.parts[0].format if status.parts else ""
