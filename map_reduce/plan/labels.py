"""The label by which a plan, its errors and its reports refer to a step."""

from __future__ import annotations

from typing import NamedTuple


class StepLabel(NamedTuple):
    """Identifies a function in a pipeline.

    Attributes:
        number: the index by which the function is found in order to replay a call.
        text: a description such as "step 2, filter(is_paid) at job.py:12".
        follows_batch: whether the function receives a batch, or items derived from a batch. In that
            case, the record that is being mapped is only the last record of the batch.
    """

    number: int
    text: str
    follows_batch: bool = False

    @property
    def name(self) -> str:
        """The step's name without its number and location, such as "filter(is_paid)"."""
        name = self.text.rpartition(" at ")[0]
        return name.partition(", ")[2] if name.startswith("step ") else name
