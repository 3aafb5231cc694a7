"""Inputs that are stored in the DHT, and pinned while jobs read them.

A dataset is an input that is stored once and read by any number of jobs. Its blocks are owned by a
job that has no input, so they are retained, replicated and deleted like any other job's blocks, no
matter which node fails. Each block is one split, in order.
"""

from __future__ import annotations

import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

from map_reduce.client.inputs.kinds import AnyInput, Converters, RingInput
from map_reduce.errors import (
    JobError,
)
from map_reduce.messages import BlockRef, Split, get_split_bytes

if TYPE_CHECKING:
    from map_reduce.client.inputs.stable.contents import SplitContent

FileArguments = tuple[Any, ...] | None
"""The inputs of a run that can name files, as the user passed them, or None if they are unknown."""


class StoredInput:
    """Base class for a client's data that is stored in the DHT and can be the input of jobs.

    Released data is not deleted while a job reads it, but as soon as the last such job has
    finished.

    Attributes:
        is_dataset: True for a dataset, False for the results of a job.
        size_bytes: the size of the data. Only set for a dataset.
    """

    is_dataset = False
    size_bytes: int

    _file_arguments: FileArguments = None
    """The files from which the data was computed. They are unknown after ``attach``."""

    def __init__(self) -> None:
        self._pin_lock = threading.Lock()
        self._pins = 0
        self._is_released = False

    def as_source(self) -> AnyInput:
        """Internal. Return the data as a job input, waiting until it is available."""
        raise NotImplementedError

    def fetch_block(self, ref: BlockRef, path: Path) -> Path:
        """Internal. Write a block of :meth:`as_source` to ``path``, and return the path."""
        raise NotImplementedError

    def hold(self) -> None:
        """Internal. Pin the data, so that it is not deleted while a job reads it."""
        with self._pin_lock:
            self._pins += 1

    def let_go(self) -> None:
        """Internal. Unpin the data after the job that read it has finished."""
        with self._pin_lock:
            self._pins -= 1
            can_delete = self._is_released and not self._pins
        if can_delete:
            self._delete()

    def release(self) -> None:
        """Let the cluster delete the data as soon as no job is reading it."""
        with self._pin_lock:
            self._is_released = True
            can_delete = not self._pins
        if can_delete:
            self._delete()

    def _mark_fetched(self) -> None:
        """Record that a job has read all the data. A dataset's lifetime does not depend on that."""

    def _delete(self) -> None:
        raise NotImplementedError


class Dataset(StoredInput):
    """A stored input, from :meth:`ServerInterface.dataset`. Pass it to ``startup`` as the data.

    Leaving a ``with`` block releases the dataset. It is deleted once it is released and no job is
    reading it, or when its ``ttl_s`` expires.

    Attributes:
        id: the id of the job that owns its blocks, as shown by ``map-reduce jobs``. Other programs
            pass it to :meth:`ServerInterface.attach`.
        size_bytes: the total size of its blocks, not counting replicas.
    """

    is_dataset = True

    def __init__(
        self,
        job: StoredInput,
        job_id: str,
        splits: tuple[Split, ...],
        contents: tuple[SplitContent | None, ...] = (),
        converters: Converters | None = None,
    ) -> None:
        super().__init__()
        self.id = job_id
        self.size_bytes = sum(map(get_split_bytes, splits))
        self._job = job
        self._splits = splits
        self._contents = contents
        self._converters = converters or {}
        self._deleted = False

    def __repr__(self) -> str:
        return f"<Dataset {self.id}, {len(self._splits)} blocks, {self.size_bytes:,} bytes>"

    def as_source(self) -> AnyInput:
        """Internal. Return the dataset as a job input. Raises JobError if it was released."""
        if self._deleted:
            raise JobError(f"dataset {self.id} was released; store it again")
        return RingInput(self._splits, self._contents, self.fetch_block, self._converters)

    def fetch_block(self, ref: BlockRef, path: Path) -> Path:
        """Internal. Write a block of :meth:`as_source` to ``path``, and return the path."""
        return self._job.fetch_block(ref, path)

    def _delete(self) -> None:
        self._deleted = True
        self._job.release()

    def __enter__(self) -> Dataset:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


def no_map(key: Any, value: Any) -> list[Any]:
    """Placeholder map function for the job that owns a dataset. It is never called."""
    return []


def no_reduce(key: Any, values: list[Any]) -> None:
    """Placeholder reduce function for the job that owns a dataset. It is never called."""
