"""Identifies the pipeline step in which an error occurred.

Several steps run inside one map or reduce function. Each step wraps its exceptions in a
:class:`StepFailure`, which the map and reduce loops unwrap, so users see only their own exception.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, NamedTuple

from map_reduce.execution.diagnostics.error_text import find_pair_hint, is_pair, user_frames
from map_reduce.plan.labels import StepLabel
from map_reduce.util.column_names import find_name

_TUPLE_AS_ROW = (
    r"tuple indices must be integers or slices, not str"
    r"|'tuple' object (is not a mapping|has no attribute '(get|keys|values|items)')"
)
"""Matches Python's errors for code that uses a tuple as a dict."""


def _is_caused_by_none(error: BaseException) -> bool:
    return type(error) in (TypeError, AttributeError) and "'NoneType'" in str(error)


class KnownCrash(Exception):
    """Replaces a call that has crashed, timed out, run out of memory or broken a worker before.

    The original error is not in the message, because its words would be classified again.
    """

    def __init__(self, error: str = "", cause: str = "") -> None:
        super().__init__()
        self.error = error
        self.cause = cause


class CallReport(NamedTuple):
    """Describes a failure that a fused step has found itself (``pipeline/fused_calls.py``).

    Attributes:
        position: the item's position in its batch.
        has_default: whether the item gets the step's default.
        is_final: whether the failure needs no confirmation.
        on_final: receives a final failure when it is reported, and can stop the job.
    """

    position: int
    has_default: bool
    is_final: bool
    on_final: Callable[[Any], None] | None


class StepFailure(Exception):
    """Raised when the function of a pipeline step fails. Wraps the ``error`` and the ``item``.

    Args:
        is_whole: whether the item is known to be all that its record or key has produced.
    """

    def __init__(
        self,
        label: StepLabel,
        item: Any,
        error: BaseException,
        is_whole: bool = False,
        call: CallReport | None = None,
    ) -> None:
        super().__init__(label, item, error)
        self.call = call
        self.is_whole = is_whole
        self.label = label
        self.item = item
        self.error = error

    @property
    def hint(self) -> str:
        """A hint for the user if the function seems to expect another kind of item, or ""."""
        error = self.error
        if type(self.item) is str and type(error) is TypeError and "string indices" in str(error):
            return (
                "\n  the item is a string, not a row; to get the rows of a file, read it as "
                "Csv(path) or JsonLines(path)"
            )
        if type(self.item) is dict and type(error) is KeyError and error.args:
            name = error.args[0]
            if (own := find_name(name, self.item)) and own != name:
                return (
                    f"\n  the row spells this column {own!r}; use that name, or put "
                    f"rename({{{own!r}: {name!r}}}) before this step"
                )
        if type(error) in (TypeError, AttributeError) and re.match(_TUPLE_AS_ROW, str(error)):
            is_batch = self.label.follows_batch and type(self.item) is list and self.item
            hint = find_pair_hint(self.item[0] if is_batch else self.item)
            return hint and f"\n  {hint}"
        if type(self.item) is dict and _is_caused_by_none(error):
            missing = [name for name, value in self.item.items() if value is None]
            if missing:
                return (
                    f"\n  the row has a missing value; test for it first, as in "
                    f"row[{missing[0]!r}] is not None"
                )
        has_too_few_args = isinstance(error, TypeError) and "required positional" in str(error)
        if not has_too_few_args or user_frames(error.__traceback__):
            return ""
        hint = "\n  the function of a step is called with one argument, the item"
        if is_pair(self.item):
            hint += "; for a pair, write lambda pair: function(*pair)"
        return hint
