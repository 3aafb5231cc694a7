"""Stores a job's skipped records in the script's process, so that they outlive the job."""

from __future__ import annotations

import dataclasses
import io
import os
import shutil
import tempfile
import threading
import weakref
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from map_reduce.client.results.fetch import fetch_result
from map_reduce.errors import JobError, OutputError
from map_reduce.messages import BlockRef, Tally
from map_reduce.messages.base import msgpack_decoder
from map_reduce.pickling.skipped_records import SkippedRecord, decode_frame, read_frame
from map_reduce.session.cluster import Session
from map_reduce.shipping.items import unpickle_next
from map_reduce.system.files import delete_file
from map_reduce.writers.values import json_encoder

IN_MEMORY_BYTES_MAX = 1 << 20
"""Maximum size of the skipped records in memory. Beyond it, they spill to a temporary file."""


class BadRecords:
    """All records and keys that a job has skipped, each as a :class:`SkippedRecord`.

    This object supports ``len()``, can be iterated any number of times, and can be the input of a
    job or pipeline. The records do not have to fit in memory.
    """

    def __init__(self, session: Session, tally: Tally, earlier: Sequence[BadRecords] = ()) -> None:
        """Fetch the records. Users get this object from :meth:`JobHandle.bad_records`.

        Args:
            earlier: the skipped records of the same action's earlier jobs, which are yielded first.
        """
        self._earlier = earlier
        self._count = tally.records_skipped + tally.keys_skipped
        # The lock protects the file's read offset.
        self._lock = threading.Lock()
        self._file = tempfile.SpooledTemporaryFile(IN_MEMORY_BYTES_MAX)  # noqa: SIM115
        weakref.finalize(self, self._file.close)
        if not self._count:
            return
        if not tally.bad_blocks and tally.bad_list is None:
            raise JobError("this job ran in a version that kept only the records of job.skipped")
        try:
            with tempfile.TemporaryDirectory(prefix="map-reduce-results-") as folder:
                self._fetch(session, tally, Path(folder, "block"))
        except OSError as error:
            raise OutputError(f"bad records cannot be kept in a temporary file: {error}") from error

    def _fetch(self, session: Session, tally: Tally, path: Path) -> None:
        blocks = tally.bad_blocks
        if tally.bad_list is not None:
            listed = fetch_result(tally.bad_list, path, session).read_bytes()
            blocks = msgpack_decoder(tuple[BlockRef, ...]).decode(listed)
        for ref in blocks:
            delete_file(path)
            with open(fetch_result(ref, path, session), "rb") as block:
                shutil.copyfileobj(block, self._file)

    def __repr__(self) -> str:
        return f"<BadRecords: {len(self):,}>"

    def __len__(self) -> int:
        return self._count + sum(map(len, self._earlier))

    def __iter__(self) -> Iterator[SkippedRecord]:
        for records in self._earlier:
            yield from records
        position = 0
        for _ in range(self._count):
            with self._lock:
                self._file.seek(position)
                frame = read_frame(self._file)
            position += len(frame)
            yield decode_frame(frame, lambda data: unpickle_next(io.BytesIO(data)))

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the records as JSON Lines. See :meth:`JobHandle.save_bad_records`."""
        encode = json_encoder(repr)
        names = [field.name for field in dataclasses.fields(SkippedRecord)]

        def encode_field(value: Any) -> str:
            try:
                return encode(value)
            except (TypeError, ValueError, RecursionError):
                # JSON cannot represent some values, such as a list that contains itself.
                return encode(repr(value))

        try:
            os.makedirs(os.path.dirname(path) or ".", exist_ok=True)
            with open(path, "w", encoding="utf-8", errors="backslashreplace", newline="") as file:
                for bad in self:
                    fields = (f'"{name}": {encode_field(getattr(bad, name))}' for name in names)
                    file.write(f"{{{', '.join(fields)}}}\n")
        except OSError as error:
            raise OutputError(f"bad records cannot be saved in {path}: {error}") from error
