"""Calls the function of a ``write``, and turns its result into the batch's single output item.

Receipts are the ordinary output of the job's last stage. Exactly one attempt counts for each range
of records, so the receipts cover each item once, whichever attempts have failed or were lost.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from map_reduce.errors import FunctionError, with_article
from map_reduce.plan import plan
from map_reduce.util.write_calls import writing


class KeepReceipt(plan.PlanFunction, frozen=True):
    """Passes a batch to the user's function, and returns a list with the function's receipt."""

    function: Callable[[Any], Any]

    def __call__(self, batch: Any) -> list[Any]:
        with writing():
            receipt = self.function(batch)
        _check_receipt(receipt)
        return [receipt]


def load_signature(node: str, values_id: str) -> list[Any]:
    """Load a worker's signature, which stored receipts of 0.11.0 contain, as an empty chunk."""
    return []


def _check_receipt(receipt: Any) -> None:
    """Raise FunctionError if a receipt cannot be sent to the script.

    If storing the receipt failed later, ``on_bad_record`` would write the items again in a search
    for a bad one. A FunctionError fails the job instead.
    """
    # Imported lazily, because the script imports this module too.
    from map_reduce.execution.shuffle.serialization import pickling_error

    kind = with_article(type(receipt).__name__)
    if inspect.isgenerator(receipt) or inspect.isawaitable(receipt):
        raise FunctionError(
            f"the function returned {kind}, whose code has not run. Finish writing the batch in "
            "the function, and return a receipt, such as the number of rows"
        )
    if reason := pickling_error(receipt):
        raise FunctionError(
            f"the function returned {kind}, which cannot be sent to the script as a receipt "
            f"({reason}). Return plain data, such as the number of rows, or None"
        )
