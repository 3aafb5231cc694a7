"""The differences between versions that are no break of the promise.

Each has one line in ``ACCEPTED``, with words from its row in ``CHANGELOG.md``. Keep its rule as
narrow as that row: whatever else a rule accepts is a break that nobody will see.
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
"""Patterns for the types of Arrow that can hold the same values."""


class Accepted(NamedTuple):
    """A difference between the versions before ``version`` and those from it on.

    Attributes:
        words: a part of the row about it, in the changelog's section of that version.
        rule: says whether a difference is of this kind.
        restores: an earlier release. The new result must also be that release's. Only the
            Decimals in a Parquet file can have more zeros.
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
    """Whether it is the type of a column that has no values, and was last read with "infer"."""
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
    """A column of None has the type ``object``. With its known type, it has NaN or NaT."""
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
        """Rows without an order are sorted again, because they were sorted by their text."""
        plain = re.sub(r"Decimal\('(.*?)'\)", lambda one: _without_zeros(one[1]), text or "")
        rows = plain.removeprefix("[{").removesuffix("}]").split("}, {")
        return sorted(rows) if "ordered=False" in difference.source else rows

    is_equal = split_rows(difference.old) == split_rows(difference.new)
    return difference.subject == "rows in Parquet" and is_equal


def _without_zeros(number: str) -> str:
    return f"{Decimal(number):.80f}".rstrip("0").rstrip(".")


def has_columns_without_rows(difference: Difference) -> bool:
    """0.4.0 saved no names, or one column ``value`` without a type."""
    if difference.subject == "saved text":
        is_header = re.fullmatch(r"\['\w+(,\w+)*(\\r)?\\n'\]", difference.new or "")
        return difference.old == "[]" and bool(is_header)
    if difference.subject.startswith("columns in"):
        return difference.old in ("[]", "['value']")
    return _column_of_type(difference) == "value" and difference.new is None


def follows_reading_back(difference: Difference) -> bool:
    """The types that other tools see in files are no part of that, and neither are costs."""
    is_type_in_file = re.fullmatch(r"(columns|type of \w+) in Parquet", difference.subject)
    if is_type_in_file or difference.subject in COSTS:
        return False
    return reads_saved_parquet(_lines_before(difference))


def _calculates_with_saved_table(difference: Difference, column: str = "") -> bool:
    pattern = rf'Parquet\("out/\d+/saved(.|\n)*map_batches.*{column}'
    return bool(re.search(pattern, _lines_before(difference)))


def is_type_of_a_calculation(difference: Difference) -> bool:
    """The type of a frame's new column follows from the types that were read back."""
    column = _column_of_type(difference)
    return bool(column) and _calculates_with_saved_table(difference, rf'\("?{column}\b(?!"\])')


def pays_for_corrected_rows(difference: Difference) -> bool:
    """Rows whose narrow numbers had overflowed or were rounded are other items for the cache."""
    is_narrow = re.search(r"pa\.(u?int(8|16|32)|float32)", _lines_before(difference))
    is_upgrade = (difference.run, difference.subject) == (UPGRADED_RUN, "paid calls")
    return is_upgrade and bool(is_narrow) and _calculates_with_saved_table(difference)


def is_no_longer_text(difference: Difference) -> bool:
    is_untyped = (difference.old, difference.new) == ("string", "null")
    return is_untyped and _is_inferred_from_nothing(difference)


def is_empty_decimal_with_room(difference: Difference) -> bool:
    """Decimals with values have the digits that these need, so only empty ones had 38."""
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
