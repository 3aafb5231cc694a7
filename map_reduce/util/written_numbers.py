"""Parses human-formatted numbers, such as ``7,50``, ``1.200,50 €``, ``($1,200.50)`` and ``1'200``.

The decimal mark is usually evident from the string. ``1.200`` and ``1,200`` are ambiguous, so the
caller passes what it knows about the column as ``mark``:

``"."`` or ``","``
    This is the decimal mark, and a string that uses the other mark is an error.
``UNKNOWN``
    Anything that Python can parse keeps that meaning. Decimal commas and ``1,200`` are errors.
``EITHER``
    Both marks are accepted, but each string must be unambiguous.
"""

from __future__ import annotations

import math
import re
import unicodedata
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any, TypeVar, overload

from map_reduce.util.user_warnings import report_finding

Number = TypeVar("Number")

UNKNOWN = ""
EITHER = "either"

NULL_STRINGS = frozenset(("", "NULL", "null", "\\N", "NA"))
"""The strings that spreadsheets, databases and R write for a missing value."""

UNKNOWN_VALUE = r"(?i)[-.?*\s]*|\\N|#?n\W?an?\W?|null|none|missing|unknown"
"""A pattern for common placeholders for a missing number, such as "n/a", "-" and "unknown"."""

MARK_NAMES = {".": "decimal points", ",": "decimal commas"}

_CURRENCY_WORDS = "EUR|USD|GBP|CHF|JPY|CNY|INR|CAD|AUD|BRL|SEK|NOK|DKK|PLN|CZK|kr|zł|Kč"

_CURRENCY_SIGNS = {"EUR": "€", "USD": "$", "US$": "$", "GBP": "£", "JPY": "¥", "INR": "₹"}


class DecimalMarkError(ValueError):
    """Raised for a number whose decimal mark is ambiguous or differs from the expected mark."""


@overload
def parse_number(text: str, mark: str = UNKNOWN) -> int | float: ...


@overload
def parse_number(text: str, mark: str, read: Callable[[str], Number]) -> Number: ...


def parse_number(text: str, mark: str = UNKNOWN, read: Callable[[str], Any] | None = None) -> Any:
    """Parse a human-formatted number. If given, ``read`` replaces :func:`parse_plain_number`.

    Raises:
        DecimalMarkError: the decimal mark is ambiguous or wrong. The message is a clause that
            continues a sentence about the string.
        ValueError: the string is not a number, or the number is too large.
    """
    if mark in (UNKNOWN, ".") or "." not in text:
        try:
            return (read or parse_plain_number)(text)
        except ValueError:
            # The string might still be a number with separators or a currency, so try that next.
            pass
    values = parse_with_each_decimal_mark(text, read or parse_plain_number)
    if not values:
        raise ValueError("it is not a number")
    if mark in values:
        return values[mark]
    if len(set(values.values())) > 1:
        raise DecimalMarkError(
            f"which can be {values['.']} or {values[',']}; specify the decimal mark "
            "with decimal='.' or decimal=','"
        )
    found_mark, value = next(iter(values.items()))
    if mark == EITHER or (mark == UNKNOWN and found_mark == "."):
        return value
    raise DecimalMarkError(
        f"but the column is read with {MARK_NAMES[mark or '.']}; if all of its numbers have "
        f"{MARK_NAMES[found_mark]}, pass decimal={found_mark!r}"
    )


def parse_plain_number(text: str | bytes | bytearray) -> int | float:
    """Parse an int or float in Python's syntax. Raise ValueError if it is invalid or too large."""
    try:
        return int(text)
    except ValueError:
        number = float(text)
    if math.isinf(number) and any(letter.isdigit() for letter in ascii(text.strip())):
        raise ValueError("the number is too large for a float")
    return number


def parse_with_each_decimal_mark(
    text: str, read: Callable[[str], Any] = parse_plain_number
) -> dict[str, Any]:
    """Parse a string with each decimal mark, and map every mark that works to the value."""
    text = text.strip().replace("\N{MINUS SIGN}", "-")
    # In accounting notation, parentheses mean a negative amount.
    if text.startswith("(") and text.endswith(")"):
        text = f"-{text[1:-1]}"
    if (parts := _outer_pattern().fullmatch(text)) is None:
        return {}
    sign = parts["first"] + parts["second"] + parts["last"]
    currencies = [word for word in (parts["before"], parts["after"]) if word]
    if len(sign) > 1 or len(currencies) > 1 or not all(map(_is_currency, currencies)):
        return {}
    values = {}
    for mark in MARK_NAMES:
        if match := _digits_pattern(mark).fullmatch(parts["digits"]):
            whole = match["whole"].replace(match["group"] or match["lakh"] or " ", "")
            rest = match["rest"].replace(",", ".")
            try:
                values[mark] = read(sign + whole + rest)
            except ValueError:
                # The number is too large.
                return {}
    return values


def report_currency(text: str, column: object) -> None:
    """Record the currency that a column's amount has lost, so that a job with several fails."""
    for sign in find_currencies([text]):
        report_finding(
            f"currency of {column}",
            sign,
            f"the values of {column} have different currencies, such as {sign}, which a number "
            "would lose. Read them as text, with value= instead of number=, and convert them in "
            "your own function. If each key has one currency, you can ignore them in the "
            "shell: wrap the value in num(…), as in --value 'num(f[2])'",
        )


def find_currencies(texts: Iterable[str]) -> Iterator[str]:
    """Yield the currency of each amount that has one, in one spelling for each currency."""
    for text in texts:
        if text.strip("0123456789.,-") and (parts := _outer_pattern().fullmatch(text.strip(" ()"))):
            word = parts["before"] or parts["after"]
            if word and _is_currency(word):
                yield _CURRENCY_SIGNS.get(word, word)


def _is_currency(word: str) -> bool:
    return word.isalpha() or unicodedata.category(word[-1]) == "Sc"


@cache
def _outer_pattern() -> re.Pattern[str]:
    currency = rf"{_CURRENCY_WORDS}|(?:R|US|CA?|AU?|NZ|HK)\$|[^\w\s.,+-]"
    return re.compile(
        rf"(?P<first>[-+]?)\s?(?:(?P<before>{currency})\s*)?(?P<second>[-+]?)"
        r"(?P<digits>[.,]?\d(?:[\d.,'\u2019\s]*\d)?(?:[eE][-+]?\d+)?)(?P<last>-?)"
        rf"\s*(?P<after>{currency})?"
    )


@cache
def _digits_pattern(mark: str) -> re.Pattern[str]:
    other = "," if mark == "." else "."
    thousands = (
        rf"[1-9]\d{{0,2}}(?P<group>[{other}'\u2019 \xa0\u2009\u202f])\d{{3}}(?:(?P=group)\d{{3}})*"
    )
    indian = rf"[1-9]\d?(?:(?P<lakh>[{other}])\d\d)+(?P=lakh)\d{{3}}"
    only_with_point = "" if mark == "." else "(?!)"
    return re.compile(
        rf"(?P<whole>\d*|{thousands}|{only_with_point}{indian})"
        rf"(?P<rest>(?:[{mark}]\d+)?(?:[eE][-+]?\d+)?)"
    )
