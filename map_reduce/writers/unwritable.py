"""Builds the errors for results and items that an output format cannot represent."""

from __future__ import annotations

from typing import Any

from map_reduce.errors import OutputError, shortened, shown

ENCODING_ERRORS = (TypeError, ValueError, RecursionError)
"""The exceptions that converting a value to a string can raise."""

CONVERT_HINT = (
    "Convert the value with map() to text, numbers, lists or dicts. To save an image or other "
    'binary data, convert it to bytes, and save the items as "parquet"'
)

OBJECT_HINT = (
    "Use map() to give the column values of one type: text, numbers, bytes, lists or dicts. For "
    "example, save a PIL image into an io.BytesIO, and keep the bytes of getvalue()"
)
"""The hint for a row that neither a table nor JSON can represent."""


def choose_hint(reason: str, default: str) -> str:
    """Return the hint for an error with the given reason, which is usually ``default``."""
    # Imported lazily, because small jobs do not need this module.
    from map_reduce.util.ordering import NAIVE_AND_AWARE, TIME_ZONE_HINT

    if NAIVE_AND_AWARE in reason:
        return f"To store them in one column, {TIME_ZONE_HINT}"
    if "surrogates not allowed" in reason:
        return (
            'The text is not valid Unicode. Save as "jsonl", which keeps it, or replace such '
            'characters with text.encode(errors="replace").decode()'
        )
    return default


def unwritable_error(target: str, key: Any, value: Any, reason: str) -> OutputError:
    """Return the error for a job result that cannot be written as ``target``."""
    result = shortened(f"{key!r}: {value!r}")
    hint = choose_hint(
        reason,
        'Return another type from reduce, or save the results in another format; "pickle" accepts '
        "nearly any type",
    )
    return OutputError(f"a result cannot be written as {target}: {reason}. It is {result}. {hint}")


def unwritable_item_error(target: str, item: Any, reason: str, advice: str) -> OutputError:
    """Return the error for a pipeline item that cannot be written as ``target``."""
    return OutputError(
        f"an item cannot be written as {target}: {reason}. It is {shown(item, 100)}. {advice}"
    )
