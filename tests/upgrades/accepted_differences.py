"""The intentional differences between versions, which do not count as compatibility breaks.

Each has an entry in ``ACCEPTED`` that quotes its row in ``CHANGELOG.md``. Keep each rule as narrow
as that row, because a broader rule would hide real regressions.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from decimal import Decimal
from typing import NamedTuple

from random_programs import draw_program, reads_saved_parquet
from release_runs import COSTS, UPGRADED_RUN, Difference

_FAMILIES = (
    r"u?int\d+",
    r"decimal128\(\d+, 0\)|uint64",
    "decimal.*",
    "double|float",
    "(large_)?string",
    r"timestamp\[.s\]",
)
"""Each pattern matches a family of Arrow types that can hold the same values."""


class Accepted(NamedTuple):
    """An intentional change in behaviour, introduced in ``version``.

    Attributes:
        words: a quotation from the change's row in that version's changelog section.
        rule: returns whether this change explains a difference.
        restores: an earlier release whose result the new result must match. Decimals in Parquet
            files can still have more trailing zeros.
    """

    version: str
    words: str
    rule: Callable[[Difference], bool]
    restores: str | None = None


def _lines_before(difference: Difference) -> str:
    return "\n".join(draw_program(difference.seed).splitlines()[: difference.line])


def _column_of_type(difference: Difference) -> str | None:
    match = re.fullmatch(r"type of (\w+) in .*", difference.subject)
    return match and match[1]


def _is_inferred_from_nothing(difference: Difference) -> bool:
    """Return whether the difference is the inferred type of a CSV column without values."""
    program, column = _lines_before(difference), _column_of_type(difference)
    last_csv = re.findall(r"Csv\(.*", program)[-1:]
    is_empty = re.search(rf'"{column}": \[(None(, )?)*\]', program)
    return bool(is_empty and last_csv and "infer" in last_csv[0])


def is_known_type_in_parquet(difference: Difference) -> bool:
    return bool(re.fullmatch(r"type of \w+ in Parquet", difference.subject)) and any(
        re.fullmatch(family, difference.old) and re.fullmatch(family, difference.new or "")
        for family in _FAMILIES
    )


def is_known_type_of_empty_column(difference: Difference) -> bool:
    is_guess = difference.new == "string" and _is_inferred_from_nothing(difference)
    return bool(_column_of_type(difference)) and difference.old == "null" and not is_guess


def is_empty_column_of_pandas(difference: Difference) -> bool:
    """Match an all-None pandas column that changed from ``object`` to typed NaN or NaT values."""
    if "to_pandas()" not in difference.source:
        return False
    if _column_of_type(difference):
        is_guess = difference.new in ("str", "string") and _is_inferred_from_nothing(difference)
        is_typed = re.fullmatch(r"float64|str|(datetime|timedelta)64.*", difference.new or "")
        return difference.old == "object" and bool(is_typed) and not is_guess
    columns = set(re.findall(r"'(\w+)': (?:nan|NaT)", difference.new or ""))
    empty = [name for name in columns if not re.search(f"'{name}': (?!None)", difference.old)]
    restored = re.sub(f"('(?:{'|'.join(empty)})': )(nan|NaT)", r"\1None", difference.new or "")
    return restored == difference.old


def has_equal_numbers_in_parquet(difference: Difference) -> bool:
    def split_rows(text: str | None) -> list[str]:
        """Split the output into normalized rows. Unordered rows must then be sorted again."""
        plain = re.sub(r"Decimal\('(.*?)'\)", lambda one: _without_zeros(one[1]), text or "")
        rows = plain.removeprefix("[{").removesuffix("}]").split("}, {")
        return sorted(rows) if "ordered=False" in difference.source else rows

    is_equal = split_rows(difference.old) == split_rows(difference.new)
    return difference.subject == "rows in Parquet" and is_equal


def _without_zeros(number: str) -> str:
    return f"{Decimal(number):.80f}".rstrip("0").rstrip(".")


def has_columns_without_rows(difference: Difference) -> bool:
    """Match an empty table's columns. 0.4.0 saved none, or a single untyped ``value`` column."""
    if difference.subject == "saved text":
        is_header = re.fullmatch(r"\['\w+(,\w+)*(\\r)?\\n'\]", difference.new or "")
        return difference.old == "[]" and bool(is_header)
    if difference.subject.startswith("columns in"):
        return difference.old in ("[]", "['value']")
    return _column_of_type(difference) == "value" and difference.new is None


def follows_reading_back(difference: Difference) -> bool:
    """Match differences after saved Parquet is read back, except in file schemas and costs."""
    is_type_in_file = re.fullmatch(r"(columns|type of \w+) in Parquet", difference.subject)
    if is_type_in_file or difference.subject in COSTS:
        return False
    return reads_saved_parquet(_lines_before(difference))


def _calculates_with_saved_table(difference: Difference, column: str = "") -> bool:
    pattern = rf'Parquet\("out/\d+/saved(.|\n)*map_batches.*{column}'
    return bool(re.search(pattern, _lines_before(difference)))


def is_type_of_a_calculation(difference: Difference) -> bool:
    """Match the type of a DataFrame column that is computed from a saved and reloaded table."""
    column = _column_of_type(difference)
    return bool(column) and _calculates_with_saved_table(difference, rf'\("?{column}\b(?!"\])')


def pays_for_corrected_rows(difference: Difference) -> bool:
    """Match cache misses for rows whose values changed when overflow or rounding was fixed."""
    is_narrow = re.search(r"pa\.(u?int(8|16|32)|float32)", _lines_before(difference))
    is_upgrade = (difference.run, difference.subject) == (UPGRADED_RUN, "paid calls")
    return is_upgrade and bool(is_narrow) and _calculates_with_saved_table(difference)


def is_no_longer_text(difference: Difference) -> bool:
    is_untyped = (difference.old, difference.new) == ("string", "null")
    return is_untyped and _is_inferred_from_nothing(difference)


def is_empty_decimal_with_room(difference: Difference) -> bool:
    """Match the reduced precision of an empty decimal column. Only empty ones had 38 digits."""
    is_shorter = (difference.old, difference.new) == ("decimal128(38, 9)", "decimal128(18, 9)")
    return is_shorter and difference.subject.endswith("in a frame")


ACCEPTED = [
    Accepted("0.5.0", "Known types are kept, also narrow ones", is_known_type_in_parquet),
    Accepted("0.5.0", "an empty column had no type", is_known_type_of_empty_column),
    Accepted("0.5.0", "an empty column had no type", is_empty_column_of_pandas),
    Accepted("0.5.0", "Other Decimals are saved as", has_equal_numbers_in_parquet),
    Accepted("0.5.0", "They had no columns. They have the known ones", has_columns_without_rows),
    Accepted("0.6.0", "Parquet files written by `save`", follows_reading_back, restores="0.4.0"),
    Accepted(
        "0.6.0", "Parquet files written by `save`", is_type_of_a_calculation, restores="0.4.0"
    ),
    Accepted("0.6.0", "narrow numbers that could overflow", pays_for_corrected_rows),
    Accepted("0.6.0", "an inferred column without values", is_no_longer_text),
    Accepted("0.6.0", "Decimals without values in frames", is_empty_decimal_with_room),
]
