"""Calculates with numerals, which are strings such as ``"10"``, in the shell's expressions.

If all operands are numerals, numbers or missing values, an operation uses their numeric values.
Otherwise it has Python's usual result.
"""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import reduce
from numbers import Number
from typing import Any

from map_reduce.errors import FunctionError, shown
from map_reduce.util.written_numbers import NULL_STRINGS

MISSING = NULL_STRINGS | {"-"}
"""Strings that tables and logs use for a missing number."""

_CODE = re.compile(r"\s*0\d")
"""Pattern for a zero-padded string such as ``007``, which is probably a code, not an amount."""

_MAY_BE_NUMBER = re.compile(r"\D{0,6}\d[\d.,'\u2019\s]*(?:[eE][-+]?\d+)?\D{0,6}")


@dataclass(frozen=True)
class Numerals:
    """Evaluates operations whose operands can be numerals.

    Attributes:
        where: the flag and its expression, for use in errors.
        parse: converts a numeral to a number, and a missing value to NaN.
        is_strict: whether Python's meaning is plausible too, as in a lambda. If it gives another
            result, FunctionError is raised.
    """

    where: str
    parse: Callable[[Any], Any]
    is_strict: bool = False

    def add(self, is_key: bool, *values: Any) -> Any:
        """Add the terms of ``a + b + …``. Codes and keys may be meant to be concatenated."""
        if (numbers := self.to_numbers(values)) is not None:
            can_be_text = _are_strings(values) and (is_key or any(map(_CODE.match, values)))
            return self._apply(_add, values, numbers, self.is_strict or can_be_text)
        if all(map(_is_missing, values)) and sum(map(bool, values)) > 1 and not self.is_strict:
            return math.nan
        return _add(*values)

    def calculate(self, name: str, *values: Any) -> Any:
        """Apply the function ``name`` of :mod:`operator` to two values."""
        function = getattr(operator, name)
        return self._apply(function, values, self.to_numbers(values), self.is_strict)

    def compare(self, name: str, left: Any, right: Any, is_quoted: bool) -> Any:
        """Like :meth:`calculate`, but also for "in" and "not in".

        Args:
            is_quoted: whether an operand is a string literal.
        """
        if name in ("in", "not in"):
            return any(self.compare("eq", left, one, is_quoted) for one in right) == (name == "in")
        function = getattr(operator, name)
        values = (left, right)
        are_strings = _are_strings(values)
        numbers = None
        is_equality = name in ("eq", "ne")
        if not is_equality:
            numbers = self.to_numbers(values)
        elif not (are_strings and (is_quoted or left == right or any(map(_CODE.match, values)))):
            # Equality does not need the decimal mark: "1,2" can just as well be a list.
            with suppress(ValueError):
                numbers = self.to_numbers(values)
        # Equal numbers can be different strings on purpose, like the versions 1.1 and 1.10.
        can_be_text = are_strings and (is_quoted or is_equality)
        return self._apply(function, values, numbers, self.is_strict or can_be_text)

    def order(self, function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Call ``min``, ``max`` or ``sorted``. Missing values rank last, and no value changes."""
        iterable = arguments[0] if len(arguments) == 1 else arguments
        values = [*iterable]
        if isinstance(iterable, str) or (numbers := self.to_numbers(values)) is None:
            return function(values, **keywords)
        pairs = [*zip(numbers, values, strict=True)]
        present = [pair for pair in pairs if pair[0] == pair[0]]
        ranked = function(present, key=operator.itemgetter(0), **keywords)
        if self.is_strict and _are_strings(values):
            if function(present, key=operator.itemgetter(1), **keywords) != ranked:
                raise self._make_error(values)
            return function(values, **keywords)
        if function is not sorted:
            return ranked[1]
        return [value for _, value in ranked + [pair for pair in pairs if pair[0] != pair[0]]]

    def to_numbers(self, values: Sequence[Any]) -> list[Any] | None:
        """Return the values as numbers, or None if there is other text or nothing to convert."""
        has_number = has_string = False
        for value in values:
            is_string = type(value) is str
            has_string |= is_string
            if _MAY_BE_NUMBER.fullmatch(value) if is_string else isinstance(value, Number):
                has_number = True
            elif not _is_missing(value):
                return None
        if not (has_number and has_string):
            return None
        numbers = [*map(self.parse, values)]
        return None if str in map(type, numbers) else numbers

    def _apply(
        self,
        function: Callable[..., Any],
        values: Sequence[Any],
        numbers: Sequence[Any] | None,
        is_strict: bool,
    ) -> Any:
        if numbers is None:
            return function(*values)
        result = function(*numbers)
        # A TypeError means that only the numbers give a result.
        with suppress(TypeError):
            if is_strict and (as_text := function(*values)) != result:
                if any(map(_is_missing, values)):
                    return as_text
                raise self._make_error(values)
        return result

    def _make_error(self, values: Sequence[Any]) -> FunctionError:
        return FunctionError(
            f"{self.where}: the values {shown([*values])} give one result as numbers, and another "
            "as text. Wrap each value in num(…) to use its number, or in str(…) to use its text"
        )


def _add(*values: Any) -> Any:
    return reduce(operator.add, values)


def _are_strings(values: Sequence[Any]) -> bool:
    return {str}.issuperset(map(type, values))


def _is_missing(value: Any) -> bool:
    return value is None or (type(value) is str and value.strip() in MISSING)
