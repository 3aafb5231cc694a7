"""Defines the data that a loop's batches depend on, which is sent to each node only once."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from typing import NamedTuple

from map_reduce.messages import names
from map_reduce.messages.identifiers import UNCHECKED, Member
from map_reduce.messages.splits import BlockRef
from map_reduce.messages.work import Functions, SideInput
from map_reduce.pickling.cloudpickle_internals import find_lasting_classes

NAME_BYTES = 8


class SharedBytes:
    """Bytes that nodes keep for as long as this object lives. Tasks find their file by ``name``:
    see ``RunningTask``.

    Attributes:
        give: from ``Uploads.offer``, if the nodes of a cluster are to pass the bytes on.
        avoided: the nodes that lack a package that is needed to load the bytes.
    """

    give: Callable[[Member], str | None] | None = None
    avoided: Collection[Member] = ()

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.name = os.urandom(NAME_BYTES).hex()

    def refer(self, job_id: str) -> BlockRef:
        return BlockRef(names.loop_data(job_id, self.name), len(self.data), UNCHECKED)


class CodeBytes(SharedBytes):
    """Pickled functions. The other arguments are fields of :class:`Functions`.

    Attributes:
        lent: keeps the functions alive, if ``data`` is only a token for them.
        buffer_files: the buffers that a pool sends separately from ``data``.
        classes: keeps the classes alive that results can name (``pickling/call_results.py``).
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
        self.classes = find_lasting_classes()


class ItemNeeds(NamedTuple):
    """The functions that map a batch, and the bytes that they read.

    Attributes:
        bundle_files: the number of leading ``shared`` files that hold a pool's code bundle.
    """

    code: CodeBytes
    shared: tuple[SharedBytes, ...] = ()
    bundle_files: int = 0

    def refer(self, job_id: str) -> tuple[Functions, tuple[SideInput, ...]]:
        """Return them as an attempt names them."""
        code = self.code
        functions = Functions(
            b"", code.refer(job_id), code.name.encode(), code.imports, code.secrets, code.modules
        )
        return functions, tuple(SideInput(0, block.refer(job_id)) for block in self.shared)
