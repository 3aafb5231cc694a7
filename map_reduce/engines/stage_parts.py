"""Keeps the output of a pipeline's stages in the engine, with a second copy.

    an attempt ends ──▶ Engine.replicate ──▶ two workers have its part ──▶ the attempt counts
                              └─ no second worker ──▶ a file of the script has it ──┘

A lost part cannot be made again. Its input can be deleted already, its functions can cost money or
use random numbers, and later tasks can have read some of it. So an attempt counts only when its
part survives the loss of any one worker. The same is done again for all parts whenever workers have
come or gone. If both copies of a part are lost at once, the job fails.
"""

from __future__ import annotations

import logging
import threading
import uuid
import weakref
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from map_reduce.engines import Engine, EngineCall, Replicated, Returned
from map_reduce.engines.kept import KeptBytes, is_intact
from map_reduce.errors import BlockMissingError
from map_reduce.messages import (
    Failed,
    Failure,
    MapOutput,
    Outcome,
    OutputPart,
    ReduceOutput,
    StartAttempt,
)

COPIES_AT_ONCE = 32

FETCHES_AT_ONCE = 4
"""Each has a whole part in the script's memory."""

REPLICATIONS_MAX = 3
"""How often a copy is tried. The worker that should get it can die too."""

_log = logging.getLogger(__name__)


class StagePart(KeptBytes):
    """A part of a stage's output. If it has a ``file``, that is read in place of ``kept``."""

    def __init__(self, kept: Any, size_bytes: int, checksums: Sequence[int]) -> None:
        super().__init__(kept, [size_bytes], checksums)
        self.file: Path | None = None
        self.copying = threading.Lock()


class PartCopier:
    """Gives the parts of stages their second copies. It waits for them in threads of its own.

    Args:
        scratch: an existing folder for the parts that no second worker can take.

    Attributes:
        is_able: whether the engine can make copies.
    """

    def __init__(self, engine: Engine, scratch: Path) -> None:
        self.is_able = hasattr(engine, "replicate")
        self._engine: Any = engine
        self._scratch = scratch
        self._threads = ThreadPoolExecutor(COPIES_AT_ONCE, "map-reduce-engine-copy")
        self._fetching = threading.Semaphore(FETCHES_AT_ONCE)
        self._closed: Future[None] = Future()

    def secure(self, part: StagePart) -> Future[None]:
        """Let a part survive the loss of any one worker. Returns its new ``probe``, which gets a
        BlockMissingError if it is lost already."""
        if part.probe is None or part.probe.running() or part.probe.done():
            part.probe = self._threads.submit(self._secure, weakref.ref(part))
            part.probe.add_done_callback(drop_traceback)
        return part.probe

    def close(self) -> None:
        self._closed.set_result(None)
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _secure(self, reference: weakref.ref[StagePart]) -> None:
        if (part := reference()) is None:  # no stage needs it any more
            return
        with part.copying:
            if part.file is None and not self._replicate(part):
                self._save(part)

    def _replicate(self, part: StagePart) -> bool:
        """Return whether the engine alone keeps the part safe."""
        for _ in range(REPLICATIONS_MAX):
            try:
                replicated: Replicated = self._engine.replicate(part.kept)
            except BlockMissingError:
                raise
            except Exception as error:  # noqa: BLE001  an engine can raise anything
                _log.info("the engine could not copy a part of a stage: %r", error)
            else:
                part.kept = replicated.kept
                return replicated.is_safe
        return False

    def _save(self, part: StagePart) -> None:
        """Fetch a part into a file, which is deleted with the part."""
        path = self._scratch / f"part-{uuid.uuid4().hex}"
        weakref.finalize(part, path.unlink, missing_ok=True)
        with self._fetching:
            data = self._fetch(part)
            if not is_intact(data, part.checksums(part.slice())):
                raise BlockMissingError("the engine has lost the output of a task")
            path.write_bytes(data)
        part.file = path

    def _fetch(self, part: StagePart) -> bytes:
        """A call is the second choice: it waits for a slot, and meanwhile the part has one copy."""
        if hasattr(self._engine, "fetch"):
            data: bytes = self._engine.fetch(part.kept)
            return data
        [reading] = self._engine.submit([EngineCall(_read, b"", (part.slice(),))])
        wait([reading, self._closed], return_when=FIRST_COMPLETED)
        reading.cancel()  # if the pool is closed
        returned: Returned = reading.result()
        return returned.told


def drop_traceback(future: Future[Any]) -> None:
    """The frames of an error would keep its part alive."""
    if not future.cancelled() and (error := future.exception()) is not None:
        error.__traceback__ = None


def _read(argument: bytes, inputs: Sequence[bytes]) -> tuple[bytes, bytes]:
    return inputs[0], b""


def with_part_named(outcome: Outcome, name: str) -> Outcome:
    """Return the outcome of an attempt whose part the pool keeps under this name."""
    if isinstance(outcome, MapOutput) and outcome.kept is not None:
        return replace(outcome, kept=replace(outcome.kept, part=_named(outcome.kept.part, name)))
    assert isinstance(outcome, ReduceOutput)
    return replace(outcome, part=_named(outcome.part, name))


def _named(part: OutputPart, name: str) -> OutputPart:
    assert part.ref is not None
    return replace(part, ref=replace(part.ref, name=name))


def part_lost(order: StartAttempt) -> Failed:
    """The outcome that ends a job, because an attempt needs a part that has no copy left."""
    message = (
        f"{order.shown_attempt} needs output of an earlier stage, but the engine has lost all "
        "workers that had a copy of it. Run the pipeline again. If the engine often loses several "
        "workers at once, call persist() after costly steps: their items are then kept on this "
        "machine"
    )
    return Failed(Failure(BlockMissingError.__name__, message), retry=False)
