"""Incrementally converts a large JSON array to one line per item.

The end of an array item can only be found by reading everything before it, so each worker scans a
large array from its start. That is fast compared to mapping the items.

Items are validated in bulk: the text from the start of an item up to a bracket or comma consists of
complete items if it is valid JSON when wrapped in brackets. If that fails, for example at the end
of the array or if only Python's parser accepts the text, items are parsed one by one. JSON strings
never contain raw line breaks, so any item can be put on a single line.
"""

from __future__ import annotations

import json
import re

import msgspec

from map_reduce.errors import InputUnreadableError, shortened
from map_reduce.messages.base import json_decoder

ITEM_CHARACTERS_MAX = 256 << 20


TRUNCATION_MARGIN_CHARACTERS = 64
"""A parse error within this distance of the buffer's end might be due to truncated input."""


EXCERPT_CHARACTERS = 100
"""Number of characters of an item to extract for an error message."""


TRIES = 8
"""Maximum number of candidate end positions to try when validating items in bulk."""


_CLOSING_BRACKETS = {"{": "}", "[": "]"}


_SPACE = re.compile(r"[ \t\n\r]*")


REST_OF_NUMBER = re.compile(r"[-+.eE\d]*")
"""Matches characters that can continue a number, such as one truncated to ``1.`` or ``1e``."""


LINE_ENDS = str.maketrans("\r\n", "  ")


class ArrayParser:
    """An incremental parser that buffers a JSON array's text until its items are complete.

    Attributes:
        failure: the error that stopped parsing, if any.
    """

    def __init__(self, path: str) -> None:
        self.failure: InputUnreadableError | None = None
        self._path = path
        self._parts: list[str] = []
        self._length = self._parsed_length = 0
        # A character that must be received before the pending item can be complete.
        self._awaited = ""
        self._count = 0
        self._decode = json.JSONDecoder().raw_decode
        self._split = json_decoder(list[msgspec.Raw]).decode
        # What the parser expects next. It starts as "[", alternates between "," and "item" after
        # the "first" item, and becomes "end" when the array is closed.
        self._expected = "["

    @property
    def rest(self) -> str | None:
        """The text after the array, or None if the array has not ended yet."""
        return "".join(self._parts) if self._expected == "end" else None

    def items(self, more: str, is_last: bool) -> list[str]:
        """Feed more text to the parser, and return the newly completed items as lines."""
        self._parts.append(more)
        self._length += len(more)
        if self._awaited in more:
            self._awaited = ""
        wanted = (
            ITEM_CHARACTERS_MAX
            if self._awaited
            else min(2 * self._parsed_length, ITEM_CHARACTERS_MAX)
        )
        if self._length < wanted and not is_last:
            # Wait for more text, so that a long item is not parsed again for every chunk.
            return []
        text = "".join(self._parts)
        self._parts.clear()
        item_texts: list[str] = []
        try:
            at = self._take_items(text, item_texts, is_last)
        except InputUnreadableError as error:
            self.failure = error
            return item_texts
        self._parts = [text[at:]]
        self._length = self._parsed_length = len(text) - at
        if is_last and self._expected != "end":
            what = "and the end of the array are missing: the file is incomplete"
            self.failure = self._error("", what)
        return item_texts

    def _take_items(self, text: str, item_texts: list[str], is_last: bool) -> int:
        """Append the complete items to ``item_texts``, and return the offset of the remainder."""
        at = self._find_start(text, 0)
        if at < len(text) and self._expected != "end" and (batch := self._take_batch(text, at)):
            lines, end = batch
            item_texts.append(lines)
            self._expected = ","
            at = end
        while self._expected != "end" and (at := self._find_start(text, at)) < len(text):
            if self._expected == "end":
                break
            end = self._find_end(text, at, is_last)
            if not end:
                break
            item_texts.append(text[at:end].translate(LINE_ENDS) + "\n")
            self._expected = ","
            at = end
            self._count += 1
        return at

    def _take_batch(self, text: str, at: int) -> tuple[str, int] | None:
        """Parse items in bulk from offset ``at``. Return their lines and end offset, or None."""
        character = _CLOSING_BRACKETS.get(text[at], ",")
        end = len(text)
        for _ in range(TRIES):
            end = text.rfind(character, at, end)
            if end <= at:
                return None
            last = end if character == "," else end + 1
            try:
                items = self._split(f"[{text[at:last]}]".encode("utf-8", "surrogatepass"))
            except (msgspec.DecodeError, RecursionError):
                continue
            self._count += len(items)
            data = b"\0".join(items)
            if b"\n" in data or b"\r" in data:
                data = data.replace(b"\n", b" ").replace(b"\r", b" ")
            lines = data.replace(b"\0", b"\n").decode("utf-8", "surrogatepass")
            return f"{lines}\n", last
        return None

    def _find_start(self, text: str, at: int) -> int:
        """Return the offset of the next item, or of the end of the array or buffer."""
        while (at := _SPACE.match(text, at).end()) < len(text):  # type: ignore[union-attr]
            character = text[at]
            if self._expected == "[":
                self._expected = "first"
            elif character == "]" and self._expected != "item":
                self._expected = "end"
                return at + 1
            elif character == "]":
                raise self._error("", "is missing: the array has a comma after its last item")
            elif self._expected in ("first", "item"):
                return at
            elif character == ",":
                self._expected = "item"
            else:
                raise self._error(text[at:], "has no comma before it")
            at += 1
        return at

    def _find_end(self, text: str, at: int, is_last: bool) -> int:
        """Return the end offset of the item at ``at``, or 0 if the item is still incomplete."""
        try:
            _, end = self._decode(text, at)
        except json.JSONDecodeError as error:
            excerpt = text[at : at + EXCERPT_CHARACTERS]
            is_near_end = error.pos + TRUNCATION_MARGIN_CHARACTERS > len(text)
            is_truncated = error.msg.startswith("Unterminated") or is_near_end
            if is_last or not is_truncated:
                raise self._error(excerpt, f"is not valid JSON ({error.msg})") from error
            if len(text) - at >= ITEM_CHARACTERS_MAX:
                reason = f"does not end within {ITEM_CHARACTERS_MAX} characters ({error.msg})"
                raise self._error(excerpt, reason) from error
            self._awaited = '"' if error.msg.startswith("Unterminated string") else ""
            return 0
        except RecursionError as error:
            raise self._error(text[at:], "is nested too deeply") from error
        can_continue = REST_OF_NUMBER.match(text, end).end() == len(text)  # type: ignore[union-attr]
        return end if is_last or not can_continue else 0

    def _error(self, text: str, reason: str) -> InputUnreadableError:
        excerpt = f": {shortened(text)!r}" if text else ""
        return InputUnreadableError(
            f"item {self._count} of {self._path} (counted from 0) {reason}{excerpt}"
        )
