"""Compresses the finished output of an attempt, before its node stores it.

All writers and the cache work with uncompressed bytes, and the outcome reports the uncompressed
sizes. So no decision depends on how well the data compresses.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from msgspec.structs import replace

from map_reduce.execution.shuffle.segments import HEADER, compress_segment, read_header
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages.identifiers import new_digest
from map_reduce.messages.splits import BlockRef
from map_reduce.messages.work import MapOutput, OutputPart, OutputT, ReduceOutput
from map_reduce.system.files import discard_file, open_for_writing, replace_file
from map_reduce.util.compression import compress_file, is_compressible


def compress_output(
    output: OutputT, path: Path | None, small: bytearray | None, tracker: ProgressTracker
) -> OutputT:
    """Compress an output in place, in its file or else in the buffer ``small``. Raises OSError."""
    if isinstance(output, ReduceOutput):
        return replace(output, part=_compress_part(output.part, path, tracker))
    if output.kept is None:
        return _compress_segments(output, path, small, tracker)
    part = _compress_part(output.kept.part, path, tracker)
    return replace(output, kept=replace(output.kept, part=part))


def _compress_part(part: OutputPart, path: Path | None, tracker: ProgressTracker) -> OutputPart:
    if path is None:
        return part
    digest = new_digest()

    def iter_with_digest(chunk: bytes) -> bytes:
        digest.update(chunk)
        return chunk

    with open(path, "rb") as file:
        if not is_compressible(file):
            return part
        compressed = _write_sibling_file(path, map(iter_with_digest, compress_file(file)), tracker)
    replace_file(compressed, path)
    return replace(part, ref=BlockRef("", path.stat().st_size, digest.digest(), part.size_bytes))


def _compress_segments(
    output: MapOutput, path: Path | None, small: bytearray | None, tracker: ProgressTracker
) -> MapOutput:
    sizes = [0] * len(output.sizes)

    def segments(file: BinaryIO) -> Iterator[bytes]:
        while start := file.read(HEADER.size):
            header = read_header(start, "the output of this task")
            for data in compress_segment(header, file.read(header.body_bytes)):
                sizes[header.partition] += len(data)
                yield data

    if path is not None:
        with open(path, "rb") as file:
            if not is_compressible(file):
                return output
            compressed = _write_sibling_file(path, segments(file), tracker)
        replace_file(compressed, path)
    elif small:
        small[:] = b"".join(segments(io.BytesIO(small)))
    return replace(output, stored_sizes=tuple(sizes))


def _write_sibling_file(path: Path, chunks: Iterable[bytes], tracker: ProgressTracker) -> Path:
    beside = path.with_name(f"{path.name}-compressed")
    try:
        with open_for_writing(beside) as file:
            for chunk in chunks:
                file.write(chunk)
                # No records are processed during compression, so signal that the task is not stuck.
                tracker.is_alive = True
    except BaseException:
        # The worker's folder outlives the attempt, so remove the incomplete file.
        discard_file(beside)
        raise
    return beside
