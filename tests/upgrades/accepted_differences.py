"""The intentional differences between versions, which do not count as compatibility breaks.

Each has an entry in ``ACCEPTED`` that quotes its row in ``CHANGELOG.md``. Keep each rule as narrow
as that row, because a broader rule would hide real regressions.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import NamedTuple

from random_programs import draw_program
from release_runs import UPGRADED_RUN, Difference


class Accepted(NamedTuple):
    """An intentional change in behaviour, introduced in ``version``.

    Attributes:
        words: a quotation from the change's row in that version's changelog section.
        rule: returns whether this change explains a difference.
    """

    version: str
    words: str
    rule: Callable[[Difference], bool]


def _lines_before(difference: Difference) -> str:
    return "\n".join(draw_program(difference.seed).splitlines()[: difference.line])


def pays_for_corrected_rows(difference: Difference) -> bool:
    """Match cache misses for rows whose values changed when overflow or rounding was fixed."""
    program = _lines_before(difference)
    is_narrow = re.search(r"pa\.(u?int(8|16|32)|float32)", program)
    calculates = re.search(r'Parquet\("out/\d+/saved(.|\n)*map_batches', program)
    is_upgrade = (difference.run, difference.subject) == (UPGRADED_RUN, "paid calls")
    return is_upgrade and difference.old is not None and bool(is_narrow and calculates)


def rejects_untyped_cells(difference: Difference) -> bool:
    """Match a new error about the numerals or the empty cells of an untyped CSV column."""
    return difference.old is None and bool(
        re.match(r"BadKeyError .*(compared as text|empty cells)", difference.new or "")
    )


ACCEPTED = [
    Accepted("0.12.0", "numerals or dates in text, if text order differs", rejects_untyped_cells),
    Accepted("0.6.0", "narrow numbers that could overflow", pays_for_corrected_rows),
]
