"""Defines the data that a loop's batches depend on, which is sent to each node only once."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from typing import NamedTuple

from map_reduce.messages import names
from map_reduce.messages.identifiers import UNCHECKED, Member
from map_reduce.messages.splits import BlockRef
from map_reduce.messages.work import Functions, SideInput
from map_reduce.pickling.cloudpickle_internals import find_module_level_classes

NAME_BYTES = 8


class SharedBytes:
    """Data that nodes retain for as long as this object is alive.

    Tasks find the data's file by ``name`` (see ``RunningTask``).

    Attributes:
        give: the upload function from ``Uploads.make_upload_callback``, if a cluster's nodes
            should forward the data to each other.
        avoided: the nodes that are missing a package needed to load the data.
    """

    give: Callable[[Member], str | None] | None = None
    avoided: Collection[Member] = ()

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.name = os.urandom(NAME_BYTES).hex()

    def make_reference(self, job_id: str) -> BlockRef:
        return BlockRef(names.loop_data(job_id, self.name), len(self.data), UNCHECKED)


class CodeBytes(SharedBytes):
    """A loop's pickled functions. The arguments after ``data`` are fields of :class:`Functions`.

    Attributes:
        lent: keeps the functions alive in inline mode, where ``data`` is only a token for them.
        buffer_files: the buffers that a pool sends separately from ``data``.
        classes: keeps alive the classes that results can refer to (``pickling/call_results.py``).
    """

    lent: object = None
    buffer_files: tuple[SharedBytes, ...] = ()

    def __init__(
        self,
        data: bytes,
        imports: bytes,
        secrets: tuple[tuple[str, bytes], ...],
        modules: bytes = b"",
    ) -> None:
        super().__init__(data)
        self.imports = imports
        self.secrets = secrets
        self.modules = modules
        self.classes = find_module_level_classes()


class BatchDependencies(NamedTuple):
    """The dependencies of a batch: its pickled functions, and the shared data that they read.

    Attributes:
        bundle_files: the number of leading ``shared`` files that hold a pool's code bundle.
    """

    code: CodeBytes
    shared: tuple[SharedBytes, ...] = ()
    bundle_files: int = 0

    def make_reference(self, job_id: str) -> tuple[Functions, tuple[SideInput, ...]]:
        """Return the references by which an attempt identifies the functions and shared data."""
        code = self.code
        functions = Functions(
            b"",
            code.make_reference(job_id),
            code.name.encode(),
            code.imports,
            code.secrets,
            code.modules,
        )
        return functions, tuple(SideInput(0, block.make_reference(job_id)) for block in self.shared)
