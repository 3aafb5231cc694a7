"""A long block of comments is rejected only if one of the comments would become the header."""

import re

from map_reduce.errors import InputUnreadableError
from map_reduce.messages.splits import Rows
from map_reduce.readers.csv.long_comments import check_no_long_comments
from map_reduce.readers.csv.title import TITLE_ROWS_MAX

COUNT = TITLE_ROWS_MAX
CLEAR = ["# note\n"] * COUNT
UNCLEAR = ["#ff0000\n"] * COUNT
TABLE = ["a,b\n", "1,2\n", "3,4\n"]


def check(lines, header=0, *, number=0, is_truncated=False):
    """Return the number of lines that the error advises to skip, "too long", or None."""
    try:
        check_no_long_comments(
            iter(lines), lines[header], Rows(), "a.csv", number, is_truncated=is_truncated
        )
    except InputUnreadableError as error:
        found = re.search(r"skip_lines=(\d+)", str(error))
        return int(found[1]) if found else "too long"
    return None


def test_error_names_the_number_of_lines_above_the_real_header():
    assert check(CLEAR + TABLE) == check(UNCLEAR + TABLE) == COUNT
    assert check([*CLEAR, "\n", "// more\n", *TABLE], number=3) == COUNT + 5
    assert check([*CLEAR, "#a,b\n", *TABLE[1:]]) == check([*CLEAR, "#a,b\n"]) == COUNT
    assert check([*CLEAR, "# one, two\n", *TABLE[1:]]) == COUNT + 1
    for header in "# one, two\n", "# a,b,c\n", '#"a,b"\n':
        assert check([header, *CLEAR, *TABLE]) == COUNT + 1


def test_file_is_accepted_if_its_header_fits_the_rows_or_has_few_comments():
    for lines in [
        CLEAR[1:] + TABLE,
        [*CLEAR, "one\n", "column\n"],
        ["# a,b\n", *CLEAR, *TABLE],
        ["# a, b\n", *CLEAR, "1, 2\n"],
        ["#a,b,c\n", *UNCLEAR, *TABLE],
        [*UNCLEAR, "#a,b\n"],
    ]:
        assert check(lines) is None, lines
    assert check(CLEAR + TABLE, header=COUNT) is None


def test_truncated_sample_is_rejected_only_if_it_ends_in_clear_comments():
    for rest, expected in (
        ([], "too long"),
        (["#"], "too long"),
        (["a,"], "too long"),
        (TABLE[:2], COUNT),
    ):
        assert check(CLEAR + rest, is_truncated=True) == expected
    assert check([*UNCLEAR, "a,"], is_truncated=True) is None
