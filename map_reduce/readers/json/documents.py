"""Finds the items in a JSON document, and incrementally converts each to one line.

=========================  ================================================================
``[…]``                    the items of the array
``{"results": […]}``       the items of the named array, or else of the only array that
                           contains objects or arrays, or else of the only array
``{"a": 1}``               the object itself, if it has no array
``{…}{…}``                 each of the values
=========================  ================================================================
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterable, Iterator
from itertools import chain

from map_reduce.errors import InputUnreadableError, did_you_mean, shortened
from map_reduce.readers.detection.contents import has_object_lines
from map_reduce.readers.json.array import (
    ITEM_CHARACTERS_MAX,
    LINE_ENDS,
    REST_OF_NUMBER,
    TRUNCATION_MARGIN_CHARACTERS,
    ArrayParser,
)
from map_reduce.readers.record_kind import ConvertedText
from map_reduce.readers.text.lines import ChunkWithProgress, Lines

LOOK_AHEAD_CHARACTERS = 1 << 20
"""Maximum number of characters to look ahead when checking for a second top-level value."""

BATCH_CHARACTERS = 1 << 16

_SPACE = re.compile("[ \t\n\r\ufeff\x1e]*")

_decode = json.JSONDecoder().raw_decode


class JsonItems(ConvertedText):
    """The items of a JSON document, as UTF-8 lines. Only the encoding of ``lines`` is used.

    Args:
        array: the dotted key path of the array, or "" to detect the array.
        are_values: whether the top-level values are the items, regardless of their contents.

    Raises (during iteration):
        InputEncodingError: some bytes are invalid in the encoding.
        InputUnreadableError: the JSON is invalid from some item onward, or the choice of array is
            ambiguous.
    """

    def __init__(
        self,
        lines: Lines,
        chunks: Iterable[ChunkWithProgress],
        array: str,
        *,
        are_values: bool = False,
    ) -> None:
        super().__init__()
        self._text = _JsonText(lines, chunks)
        self._path = lines.path
        self._array = array
        self._are_values = are_values
        self._chosen: str | None = None
        # The JSON text of each skipped array, by key path.
        self._others: dict[str, str] = {}

    def __iter__(self) -> Iterator[ChunkWithProgress]:
        for lines in self._lines():
            yield lines.encode("utf-8", "surrogatepass"), self._text.bytes_in

    def _lines(self) -> Iterator[str]:
        text = self._text
        first = text.peek()
        if not first:
            return
        if self._are_values or (first == "{" and not self._array and text.has_several_values()):
            yield from self._values()
        elif first == "[" and not self._array:
            yield from text.array_lines()
        elif first == "{":
            yield from self._object_items()
            # More objects can follow, such as the pages of a web API's response.
            while self._array and text.peek() == "{":
                self._chosen = None
                self._others = {}
                yield from self._object_items()
        elif first == "[":
            raise InputUnreadableError(
                f"{self._path!r} is itself an array, and has no {self._array!r}; omit array="
            )
        else:
            raise InputUnreadableError(
                f"{self._path!r} is not a JSON array: it begins with {text.excerpt()!r}. If each "
                "line is a JSON value, pass JsonLines(…)"
            )
        if text.peek():
            what = "array" if first == "[" else "object"
            raise InputUnreadableError(
                f"{self._path!r} has more text after its JSON {what}: {text.excerpt()!r}. If each "
                "line is a JSON value, pass JsonLines(…)"
            )

    def _values(self) -> Iterator[str]:
        lines: list[str] = []
        length = 0
        try:
            while self._text.peek():
                lines.append(self._text.value().translate(LINE_ENDS) + "\n")
                if (length := length + len(lines[-1])) >= BATCH_CHARACTERS:
                    yield "".join(lines)
                    lines = []
                    length = 0
        except InputUnreadableError:
            # Yield the values that precede the error before raising it.
            yield "".join(lines)
            raise
        yield "".join(lines)

    def _object_items(self) -> Iterator[str]:
        passed: list[str] = []
        yield from self._search_object("", passed)
        if self._chosen is not None:
            return
        if self._array:
            listed = ", ".join(map(repr, self._others)) or "none"
            raise InputUnreadableError(
                f"{self._path!r} has no array {self._array!r}"
                f"{did_you_mean(self._array, self._others)}; its arrays are: {listed}"
            )
        filled = {key: items for key, text in self._others.items() if (items := json.loads(text))}
        if len(filled) > 1:
            raise self._ambiguity_error([*filled])
        for key, items in filled.items():
            self._select_key(key)
            yield "".join(f"{json.dumps(item)}\n" for item in items)
        if self._others and not filled:
            self._select_key(next(iter(self._others)))
        if not self._others:
            yield "".join(passed).translate(LINE_ENDS) + "\n"

    def _search_object(self, prefix: str, passed: list[str]) -> Iterator[str]:
        """Parse an object, and yield the items of the target array in it as lines.

        All other text is appended to ``passed``.
        """
        text = self._text
        passed.append(text.expect("{"))
        is_first = True
        while text.peek() != "}":
            if not is_first:
                passed.append(text.expect(","))
            is_first = False
            if text.peek() != '"':
                text.expect('"')
            name = text.value()
            passed += name, text.expect(":")
            key = prefix + json.loads(name)
            if text.peek() == "{":
                try:
                    yield from self._search_object(f"{key}.", passed)
                except RecursionError:
                    raise InputUnreadableError(f"{self._path!r} is nested too deeply") from None
            elif text.peek() != "[":
                passed.append(text.value())
            elif key == self._array or (not self._array and text.peek(after=1) in ("{", "[")):
                self._select_key(key)
                yield from text.array_lines()
            elif self._array:
                self._others[key] = ""
                # Skip the array incrementally, because it might not fit in memory.
                for _ in text.array_lines():
                    pass
            else:
                self._others[key] = text.value()
        passed.append(text.expect("}"))

    def _select_key(self, key: str) -> None:
        if self._chosen is not None:
            raise self._ambiguity_error([self._chosen, key])
        self._chosen = key
        if not self._array:
            self.findings.append(f"the array {key!r} (array=)")

    def _ambiguity_error(self, keys: list[str]) -> InputUnreadableError:
        return InputUnreadableError(
            f"{self._path!r} has several arrays, such as {keys[0]!r} and {keys[1]!r}; name one, as "
            f"in JsonArray(…, array={keys[0]!r}) or --array {keys[0]!r}. If the object itself is "
            "the record, pass JsonLines(…) or --input-format jsonl"
        )


class _JsonText:
    """A cursor in a JSON document, which is decoded on demand.

    Attributes:
        bytes_in: the number of the split's bytes read so far.
    """

    def __init__(self, lines: Lines, chunks: Iterable[ChunkWithProgress]) -> None:
        self.bytes_in = 0
        self._path = lines.path
        self._parts = self._decode_chunks(lines, chunks)
        self._text = ""
        self._at = 0

    def _decode_chunks(self, lines: Lines, chunks: Iterable[ChunkWithProgress]) -> Iterator[str]:
        decoder = codecs.getincrementaldecoder(lines.format.encoding)(lines.format.errors)
        for data, bytes_in in chain(chunks, ((b"", -1),)):
            try:
                text = decoder.decode(data, bytes_in < 0)
            except UnicodeError as error:
                raise lines.make_decode_error(error) from error
            lines.skip_bytes(data)
            self.bytes_in = max(self.bytes_in, bytes_in)
            if text:
                yield text

    def _read_more(self) -> bool:
        """Double the buffered text, so that a long value is parsed only a few times."""
        parts = [self._text[self._at :]]
        length = 0
        for part in self._parts:
            parts.append(part)
            if (length := length + len(part)) >= len(parts[0]):
                break
        self._text = "".join(parts)
        self._at = 0
        return length > 0

    def peek(self, after: int = 0) -> str:
        """Return the next non-whitespace character, or "" at the end of the input.

        Args:
            after: the number of characters to skip first. If it is nonzero, the cursor does not
                move.
        """
        while True:
            at = _SPACE.match(self._text, self._at + after).end()  # type: ignore[union-attr]
            self._at = self._at if after else at
            if at < len(self._text):
                return self._text[at]
            if not self._read_more():
                return ""

    def expect(self, character: str) -> str:
        """Consume the given character, or raise an error if a different character is next."""
        if self.peek() != character:
            raise self._error(f"Expecting {character!r}")
        self._at += 1
        return character

    def value(self) -> str:
        """Consume the next JSON value, and return its text."""
        length = self._measure_value(ITEM_CHARACTERS_MAX)
        if not length:
            raise self._error(f"a value does not end within {ITEM_CHARACTERS_MAX} characters")
        self._at += length
        return self._text[self._at - length : self._at]

    def has_several_values(self) -> bool:
        """Return whether the next value is short and is followed by another object or array."""
        length = self._measure_value(LOOK_AHEAD_CHARACTERS)
        return bool(length) and self.peek(after=length) in ("{", "[")

    def _measure_value(self, length_max: int) -> int:
        """Return the length of the next value, or 0 if it is too long."""
        while True:
            try:
                _, end = _decode(self._text, self._at)
            except json.JSONDecodeError as error:
                is_near_end = error.pos + TRUNCATION_MARGIN_CHARACTERS > len(self._text)
                is_truncated = is_near_end or error.msg.startswith("Unterminated")
                if is_truncated and len(self._text) - self._at >= length_max:
                    return 0
                offset = error.pos - self._at
                if not (is_truncated and self._read_more()):
                    self._at += offset
                    raise self._error(error.msg) from error
            except (RecursionError, ValueError) as error:
                raise self._error(str(error)) from error
            else:
                length = end - self._at
                can_continue = REST_OF_NUMBER.fullmatch(self._text, end)
                if not (can_continue and self._read_more()):
                    return length

    def array_lines(self) -> Iterator[str]:
        """Consume the array at the cursor, and yield its items as lines."""
        array = ArrayParser(self._path)
        first = self._text[self._at :]
        self._text = ""
        self._at = 0
        for part in chain((first,), self._parts, ("",)):
            if items := array.items(part, is_last=not part):
                yield "".join(items)
            if array.failure:
                raise array.failure
            if (rest := array.rest) is not None:
                self._text = rest
                return

    def excerpt(self) -> str:
        """Return an excerpt of the text at the cursor, for an error message."""
        return shortened(self._text[self._at : self._at + 100])

    def _error(self, reason: str) -> InputUnreadableError:
        where = f"at {self.excerpt()!r}" if self.excerpt() else "at its end: it is incomplete"
        return InputUnreadableError(f"{self._path!r} is not valid JSON ({reason}) {where}")


def is_concatenated_json(beginning: str) -> bool:
    """Return whether a file starts with a multi-line object, or with several objects on one line.

    JSON Lines whose first line is merely corrupt does not count.
    """
    text = beginning.lstrip(" \t\r\n\ufeff\x1e")
    if not text.startswith("{"):
        return False
    try:
        _, end = _decode(text)
    except json.JSONDecodeError as error:
        # The object can be longer than the sample.
        is_near_end = error.pos + TRUNCATION_MARGIN_CHARACTERS > len(text)
        is_truncated = error.msg.startswith("Unterminated") or is_near_end
        return is_truncated and re.match(r"\{\s*\n\s*\"", text) is not None
    except (RecursionError, ValueError):
        return False
    is_irregular = "\n" in text[:end] or text[end:].lstrip(" \t").startswith("{")
    return is_irregular and not has_object_lines(text)
