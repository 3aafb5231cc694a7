"""Fetches the parts of a job's results from its nodes.

Results are read part by part, so that only a few parts are in memory. A reduce task returns a
series of pickled ([keys], [values]) pairs (see ``execution/shuffle/segments.py``): inline in the
job's status if it is small, otherwise in a block. Neighbouring blocks are fetched together, and a
large one into a file. Unless it is from a node in this process, it is checked against its digest.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path
from typing import Any, BinaryIO

from msgspec.structs import replace

from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.cluster.outage import despite_outage
from map_reduce.errors import (
    BlockMissingError,
    ClusterError,
)
from map_reduce.messages import BlockRef, JobStatus, OutputPart, names
from map_reduce.pickling.results import Lists, LoadNext, read_result_lists
from map_reduce.session.cluster import Session
from map_reduce.shipping.items import unpickle_next
from map_reduce.system.files import DELETABLE, discard_file, remove_tree

ResultPairs = list[tuple[Any, Any]]

TOGETHER_BYTES_MAX = 16 << 20


def fetch_ahead(parts: Iterable[OutputPart], session: Session) -> Iterator[OutputPart]:
    """Yield the parts, with the contents of their blocks inline as far as possible. That takes one
    round trip for many. It raises no error of a block: the reader of that part meets it."""
    if session.is_embedded:
        yield from parts
        return
    together: list[OutputPart] = []
    size_bytes = 0
    for part in parts:
        if size_bytes + part.size_bytes > TOGETHER_BYTES_MAX:
            yield from _fetch_together(together, session)
            together = []
            size_bytes = 0
        together.append(part)
        size_bytes += part.size_bytes
    yield from _fetch_together(together, session)


def _fetch_together(parts: list[OutputPart], session: Session) -> Iterator[OutputPart]:
    refs = [part.ref for part in parts if part.ref and part.size_bytes <= TOGETHER_BYTES_MAX]
    fetched = session.blocks.get_some(refs)
    for part in parts:
        data = fetched.pop(part.ref, None) if part.ref else None
        yield part if data is None else replace(part, inline=data, ref=None)


def read_part_lists(
    part: OutputPart, session: Session, job_id: str, load_next: LoadNext = unpickle_next
) -> Iterator[Lists]:
    """Yield one task's results, at most some tens of thousands at a time.

    Raises:
        UserCodeError: the results do not unpickle in this process.
        ClusterError: no node that answers has the results.
    """
    with _open_part(part, session) as file:
        yield from read_result_lists(file, job_id, load_next)


def fetch_result(ref: BlockRef, path: Path, session: Session) -> Path:
    """Write a part of a job's results to ``path`` and return it.

    Raises:
        JobLostError: the results were released, or have expired.
        ClusterError: no node that answers has the results.
    """
    try:
        return despite_outage(session, lambda: session.blocks.fetch(ref, path))
    except BlockMissingError:
        with contextlib.suppress(ClusterError):
            JobPoller(session, names.job_of(ref.name), None).status()
        raise


@contextlib.contextmanager
def _open_part(part: OutputPart, session: Session) -> Iterator[BinaryIO]:
    if part.ref is None:
        yield io.BytesIO(part.inline)
        return
    import tempfile  # late: small results come with the job's end

    folder = Path(tempfile.mkdtemp(prefix="map-reduce-results-"))
    try:
        path = fetch_result(part.ref, folder / "part", session)
        with open(path, "rb", opener=DELETABLE) as file:
            discard_file(path)  # the file outlives its name, so a killed script leaves nothing
            with contextlib.suppress(OSError):
                folder.rmdir()
            yield file
    finally:
        remove_tree(folder)


def read_part_pairs(part: OutputPart, session: Session, job_id: str) -> Iterator[ResultPairs]:
    """Yield one task's results in batches of pairs. Raises as :func:`read_part_lists`."""
    for keys, values in read_part_lists(part, session, job_id):
        yield list(zip(keys, values, strict=True))


def open_parts(
    parts: Iterable[OutputPart], session: Session
) -> Generator[tuple[BinaryIO, int], None, None]:
    """Yield each part's file, which is open until the next one, and its number of results."""
    for part in parts:
        with _open_part(part, session) as file:
            yield file, part.records


def saved_format(status: JobStatus) -> str:
    """Return the format in which an ended job's tasks have written its results; "" for pairs."""
    if not status.parts:
        return ""
    first = status.parts[0]
    return f"{first.form}.{first.packing}" if first.packing else first.form
