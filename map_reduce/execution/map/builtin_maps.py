"""Runs built-in maps on whole chunks of text, without a function call per line.

If a job only counts the words or lines of files, the text need not be split into lines::

    the map loop   bytes ─▶ lines ─▶ map ─▶ pairs ─▶ table
    here           bytes ──────────────────────────▶ table       (``native/maps.c``)

``matches`` searches for a literal substring of its pattern, and then tests only the lines that
contain it. If the text is not valid UTF-8, the split is restarted in the map loop. ``fields``
always runs in the map loop (``column_groups.py``).
"""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from itertools import repeat
from typing import TYPE_CHECKING, Any

from map_reduce import maps
from map_reduce.execution.map.collectors.contract import RestartNeeded
from map_reduce.execution.map.collectors.sums import SumTableCollector
from map_reduce.execution.shuffle.spill import Spiller
from map_reduce.execution.shuffle.tables import SumTable
from map_reduce.execution.tracking.progress import BatchProgress, ProgressTracker
from map_reduce.execution.user_code.counting import CountingMap
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages.work import HEAVY_S
from map_reduce.util.native import compiled, lines_of

if TYPE_CHECKING:
    from map_reduce.execution.inputs.text_batches import TextChunk

FIRST_CHECK_LINES, LINES_PER_CHECK_MAX = 1 << 10, 1 << 18
"""Initial and maximum number of lines between two memory checks."""

RARE_LINE_RATIO = 16
"""A search string counts as rare if it occurs at most once per this many lines."""

SLOW_CHUNK_S_MIN = 1.0
"""Minimum processing time of a text chunk before its lines can count as slow."""


class TextCounter:
    """Applies a built-in map to the text of a split, and sums the values for each key.

    Attributes:
        records, bytes_in: the number of lines and bytes that have been processed.
    """

    def __init__(
        self,
        functions: LoadedFunctions,
        collector: SumTableCollector,
        spiller: Spiller,
        tracker: ProgressTracker,
    ) -> None:
        self.records = self.bytes_in = 0
        self._function = unwrap_map(functions)
        self._collector = collector
        self._sizer = spiller.create_batch_sizer(FIRST_CHECK_LINES, LINES_PER_CHECK_MAX)
        self._tracker = tracker

    def run(self, chunks: Iterator[TextChunk | None]) -> None:
        """Process all chunks of text, and add the counts to the collector.

        Raises:
            RestartNeeded: this fast path cannot handle some of the text.
            InputError: the split cannot be read.
            OSError: spilling to disk failed.
        """
        function = self._function
        table = self._collector.table
        matching = LinePrefilter(function.pattern) if type(function) is maps.Matches else None
        add = choose_text_adder(function, table) if matching is None else None
        for chunk in chunks:
            if chunk is None:
                raise RestartNeeded
            if matching is not None:
                self._add_matching(matching, chunk, table)
            elif add is not None and not add(chunk.data):
                raise RestartNeeded
            self._enter(chunk, [])
            self.records += chunk.lines
            self.bytes_in = chunk.bytes_in
            if self._sizer.advance(chunk.lines):
                self._collector.spill()

    def _add_matching(self, matching: LinePrefilter, chunk: TextChunk, table: SumTable) -> None:
        try:
            lines = matching.lines(chunk.data, chunk.lines)
        except UnicodeDecodeError as error:
            raise RestartNeeded from error
        start_s = time.monotonic()
        found = filter(matching.search, self._enter(chunk, lines))
        added = table.add_from(zip(found, repeat(1), strict=False))
        heavy_s = max(SLOW_CHUNK_S_MIN, HEAVY_S * len(lines))
        if not isinstance(added, int) or time.monotonic() - start_s > heavy_s:
            # Restart in the map loop, which can hand slow records over to other workers.
            raise RestartNeeded

    def _enter(self, chunk: TextChunk, lines: list[str]) -> Iterator[str]:
        """Return an iterator over a chunk's lines that the progress tracker can observe."""

        def name(index: int) -> str:
            last = chunk.first_line + chunk.lines
            return f"lines {chunk.first_line + 1} to {last} of {chunk.place}"

        rest = iter(lines)
        self._tracker.enter(
            BatchProgress(self.records, chunk.lines, rest, name, self.bytes_in, chunk.bytes_in)
        )
        return rest


def unwrap_map(functions: LoadedFunctions) -> Any:
    """Return the map function as the user passed it to a job, or as a pipeline's only step."""
    function = functions.ready_made or functions.map
    return function.map if isinstance(function, CountingMap) else function


def has_text_fast_path(functions: LoadedFunctions) -> bool:
    """Whether :class:`TextCounter` supports the map function. Never true for a job that sorts."""
    function = unwrap_map(functions)
    if compiled is None or functions.sorts:
        return False
    known = maps.words, maps.lower_words, maps.lines
    return type(function) is maps.Matches or any(function is each for each in known)


def choose_text_adder(function: Any, table: SumTable) -> Callable[[bytes], bool]:
    """Return a function that applies a built-in map to raw text, and adds the counts to the table.

    That function returns False if it cannot handle the text.
    """
    assert compiled is not None
    add_words = compiled.add_words
    native_table = table.table
    if function is maps.words:
        return lambda data: add_words(native_table, data, False)  # noqa: FBT003
    if function is maps.lower_words:
        return lambda data: add_words(native_table, data.lower(), True)  # noqa: FBT003
    return partial(compiled.add_whole_lines, native_table)


class LinePrefilter:
    """Finds candidate lines for a regular expression by searching for a required substring."""

    def __init__(self, pattern: re.Pattern[str]) -> None:
        self.search = pattern.search
        self._literal = required_literal(pattern)

    def lines(self, data: bytes, count: int) -> list[str]:
        """Return the lines that contain the pattern's literal, or all lines if it is common.

        ``count`` is the number of lines in ``data``.

        Raises:
            UnicodeDecodeError: the text is not UTF-8.
        """
        literal = self._literal
        if not literal:
            return lines_of(data)
        if not data.isascii():
            # Decode only to validate the text, including the lines that are not returned.
            data.decode()
        found: list[str] = []
        hits_left = count // RARE_LINE_RATIO + 1
        assert compiled is not None
        find = compiled.find
        index = find(data, literal, 0)
        while index >= 0:
            if not hits_left:
                # The literal is too common to be a useful filter, so stop searching for it.
                self._literal = b""
                return lines_of(data)
            hits_left -= 1
            end = data.find(b"\n", index) + 1 or len(data)
            found += lines_of(data[data.rfind(b"\n", 0, index) + 1 : end])
            index = find(data, literal, end)
        return found


def required_literal(pattern: re.Pattern[str]) -> bytes:
    """Return the longest literal that every match of the pattern contains, or b"" if unknown."""
    if pattern.flags & re.IGNORECASE:
        return b""
    parser: Any = import_module("re._parser" if sys.version_info >= (3, 11) else "sre_parse")
    texts = [""]

    def walk(parsed: Any) -> None:
        for kind, argument in parsed:
            if kind is parser.LITERAL:
                texts[-1] += chr(argument)
            elif kind is parser.SUBPATTERN and not argument[1]:
                walk(argument[3])
            else:
                texts.append("")

    walk(parser.parse(pattern.pattern, pattern.flags & re.VERBOSE))
    try:
        return max(texts, key=len).encode()
    except UnicodeEncodeError:  # The literal contains a lone surrogate.
        return b""
