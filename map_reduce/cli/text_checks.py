"""Warns if an expression treats numbers as strings, as Python does in ``"10" + "2"``.

Each check returns Python's usual result. A comparison warns only if comparing the operands as
numbers would give a different result.
"""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from map_reduce.errors import shown
from map_reduce.util.user_warnings import warn
from map_reduce.util.written_numbers import NULL_STRINGS, parse_with_each_decimal_mark

MISSING = NULL_STRINGS | {"-"}
"""Strings that tables and logs use for a missing number."""

ZERO_PADDED = re.compile(r"\s*0\d")
"""Pattern for a zero-padded string such as ``007``, which is probably a code, not an amount."""

_OPERATORS: dict[str, Callable[[Any, Any], Any]] = {
    "Eq": operator.eq,
    "NotEq": operator.ne,
    "Lt": operator.lt,
    "LtE": operator.le,
    "Gt": operator.gt,
    "GtE": operator.ge,
    "In": lambda item, items: item in items,
    "NotIn": lambda item, items: item not in items,
}
_MAY_BE_NUMBER = re.compile(r"\D{0,6}\d[\d.,'\u2019\s]*(?:[eE][-+]?\d+)?\D{0,6}")


@dataclass(frozen=True)
class TextChecks:
    """Evaluates an expression's operations, and warns if they treat numbers as strings.

    Attributes:
        where: the flag and its expression, for use in warnings.
        mark: the decimal mark, or "" if it is unknown.
        advice: the fix that the warning suggests.
    """

    where: str
    mark: str
    advice: str = "Wrap each field in num(…) to use its number, or in str(…) if you mean the text"

    def add(self, left: Any, right: Any) -> Any:
        if type(left) is type(right) is str and any(
            self._parse_with_each_decimal_mark((left, right))
        ):
            self._warn(f"+ joins the strings {shown(left)} and {shown(right)}")
        return left + right

    def multiply(self, left: Any, right: Any) -> Any:
        result = left * right
        if type(result) is str and any(self._parse_with_each_decimal_mark((left, right))):
            self._warn(f"{shown(left)} * {shown(right)} repeats the text")
        return result

    def compare(self, name: str, left: Any, right: Any, is_quoted: bool) -> Any:
        """Compare two values with the operator that is called ``name`` in :mod:`ast`.

        Args:
            is_quoted: whether one operand is a string literal, which implies an exact string match.
        """
        result = _OPERATORS[name](left, right)
        if type(left) is str:
            if not _MAY_BE_NUMBER.fullmatch(left):
                return result
            if type(right) is str and len(left) == len(right) and (left + right).isdecimal():
                return result
        is_in = name in ("In", "NotIn")
        values = (left, *right) if is_in else (left, right)
        texts = [value for value in values if type(value) is str]
        equates_texts = (is_in or name in ("Eq", "NotEq")) and len(texts) == len(values)
        if not texts or (equates_texts and (is_quoted or any(map(ZERO_PADDED.match, texts)))):
            return result
        for first, *others in self._parse_with_each_decimal_mark(values):
            if _OPERATORS[name](first, others if is_in else others[0]) != result:
                self._warn(f"{shown(left)} and {shown(right)} are compared as text")
        return result

    def order(self, function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Call ``min``, ``max`` or ``sorted`` (no ``key=``), and warn if it misorders numbers."""
        if len(arguments) == 1:
            arguments = (list(arguments[0]),)
        result = function(*arguments, **keywords)
        values = arguments[0] if len(arguments) == 1 else arguments
        if values and type(values[0]) is str:
            texts = sorted(value for value in values if value.strip() not in MISSING)
            for numbers in self._parse_with_each_decimal_mark(texts) if texts else ():
                index = -1 if function is max else 0
                as_text = numbers if function is sorted else numbers[index]
                if function(numbers) != as_text:
                    self._warn(f"{function.__name__}() compares {shown(texts)} as text")
        return result

    def _parse_with_each_decimal_mark(self, values: Sequence[Any]) -> Iterator[list[Any]]:
        """Yield the values as a list of numbers for each decimal mark that can parse them all."""
        readings: list[Any] = []
        for value in values:
            if type(value) is str and _MAY_BE_NUMBER.fullmatch(value):
                is_plain = value.isdecimal() and len(value) < 20
                readings.append(int(value) if is_plain else parse_with_each_decimal_mark(value))
            elif isinstance(value, int | float):
                readings.append(value)
            else:
                return
        written = [one for one in readings if isinstance(one, dict)]
        for mark in self.mark or (".," if written else "."):
            if all(mark in one for one in written):
                yield [one[mark] if isinstance(one, dict) else one for one in readings]

    def _warn(self, seen: str) -> None:
        warn(f"{self.where}: {seen}. {self.advice}", subject=self.where)
