"""Names the step of a pipeline in which an error has happened.

Several steps run inside one map or reduce function. Each wraps what it raises in a
:class:`StepFailure`, which the loops unwrap: users only see their own exception.
"""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

from map_reduce.execution.error_text import user_frames
from map_reduce.util.column_names import find_name


class StepLabel(NamedTuple):
    """Identifies a function of a pipeline.

    Attributes:
        number: by which the function is found for a replay.
        text: such as "step 2, filter(is_paid) at job.py:12".
        follows_batch: whether it gets a batch, or what was made of one. Then the record that is
            being mapped is only the last one of that batch.
    """

    number: int
    text: str
    follows_batch: bool = False


BorderRule = Literal["open", "checked", "closed"]
"""What becomes of the other items of a bad item's record or key.

- open: they stay.
- checked: they stay if they pass a check (``skipping/item_checks.py``).
- closed: they are skipped too, with a warning.
"""


class BorderLabel(StepLabel):
    """The label of an operation whose results can be skipped alone: a broadcast join, a call with
    ``per_item``, or the last one before a ``rebalance()`` that stores nothing.

    Attributes:
        is_requested: whether the user has chosen the rule, with ``separate_items``.
    """

    rule: BorderRule = "open"
    is_requested = False

    @classmethod
    def with_rule(cls, label: StepLabel, rule: BorderRule, is_requested: bool) -> BorderLabel:
        border = cls(*label)
        border.rule = rule
        border.is_requested = is_requested
        return border

    def can_reuse(self, *, has_all_good_items: bool, has_separated_items: bool) -> bool:
        """Whether a cached output with bad records can serve a run with this border."""
        # The default rule follows the later steps and the limit, and a change of these must not
        # repeat calls that are paid for.
        if not self.is_requested:
            return True
        return has_all_good_items if self.rule == "open" else not has_separated_items


class StepFailure(Exception):
    """The function of a step has raised ``error`` for ``item``."""

    def __init__(self, label: StepLabel, item: Any, error: BaseException) -> None:
        super().__init__(label, item, error)
        self.label = label
        self.item = item
        self.error = error

    @property
    def hint(self) -> str:
        """A line on how the function is called, if it seems to expect another item; else ""."""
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
        lacks_arguments = isinstance(error, TypeError) and "required positional" in str(error)
        if not lacks_arguments or user_frames(error.__traceback__):
            return ""
        return (
            "\n  the function of a step is called with one argument, the item; for a pair, write "
            "lambda pair: pair[0] + pair[1]"
        )
