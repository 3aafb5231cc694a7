"""Marks the values of a query that a load would otherwise take for something else.

Stored results can contain these classes, so their names must not change.
"""

from __future__ import annotations

from decimal import Decimal


class FloatNan(float):
    """A NaN from a database. Any other NaN stands for a missing value, as in pandas."""


class DecimalNan(Decimal):
    """The same for a Decimal."""


class JsonString(str):
    """A JSON value that is a string. Any other string stands for JSON text."""
