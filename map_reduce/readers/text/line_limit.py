"""Rejects a line that is too long, while it is read and before it fills the memory."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from map_reduce.errors import InputUnreadableError
from map_reduce.readers.text import line_endings
from map_reduce.readers.text.lines import ChunkWithProgress, Lines


def limit_lines(
    lines: Lines,
    chunks: Iterable[ChunkWithProgress],
    number: int,
    count_before: Callable[[int], int | None] | None,
) -> Iterator[ChunkWithProgress]:
    """Yield the same bytes, up to the first line of ``LINE_BYTES_MAX`` bytes or more.

    Args:
        number: the number of the first line.
        count_before: returns the number of lines before an offset of the file, or None if that is
            unknown. Without this function, the lines are counted as they pass.

    Raises:
        InputUnreadableError: a line is too long.
    """
    ends = lines.ends
    limit = line_endings.LINE_BYTES_MAX
    line_start = offset = lines.offset
    for chunk in lines.align_chunks(chunks):
        data = chunk[0]
        room = limit - (offset - line_start)
        if len(data) >= room and (ends.first(data) or len(data)) >= room:
            before = count_before(line_start) if count_before else number
            line = f"the line at offset {line_start}" if before is None else f"line {before + 1}"
            raise InputUnreadableError(
                f"{line} of {lines.path} reaches the limit of {limit >> 20} MiB for one line. If "
                "the file is one JSON value, pass JsonArray(…) or --input-format json. To read it "
                "as one string, pass WholeFiles(…)"
            )
        if end := ends.last(data):
            line_start = offset + end
            number += 0 if count_before else ends.count(data)
        offset += len(data)
        yield chunk
