"""Merges the files that reduce tasks saved early into the output of the last stage.

The last stage has no tasks for these files. See ``execution/saving/early_save.py``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from map_reduce.messages import OutputPart, PartSpan, Split


def merge_saved_parts(
    inputs: Iterable[Split | OutputPart], parts: Sequence[OutputPart]
) -> Iterator[OutputPart]:
    """Yield all output files in order, including the files that reduce tasks saved early.

    Each file that was saved early is numbered as if it were a split of the last stage.

    Args:
        inputs: the last stage's splits, interleaved with the files that were saved early.
        parts: the output of the last stage's tasks. The parts have spans if any task was divided.
    """
    is_divided = any(part.span for part in parts)
    by_split = defaultdict(list)
    for number, part in enumerate(parts):
        by_split[part.span.split if part.span else number].append(part)
    written = iter(by_split.values())
    for number, read in enumerate(inputs):
        for part in [read] if isinstance(read, OutputPart) else next(written):
            span = replace(part.span or PartSpan(0, 0, 0), split=number)
            yield replace(part, span=span) if is_divided else part
