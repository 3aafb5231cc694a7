"""Parses the XML of a workbook's sheets into values, using openpyxl's date and formula rules.

openpyxl's own reader is not used. Its memory use is unbounded, and it deletes ``x005F_`` from
shared strings, which makes an escape sequence indistinguishable from text that looks like one.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Iterator
from functools import lru_cache
from typing import Any

from openpyxl.formula.translate import Translator
from openpyxl.styles import numbers
from openpyxl.utils import column_index_from_string
from openpyxl.utils.datetime import MAC_EPOCH, WINDOWS_EPOCH, from_excel

from map_reduce.readers.excel.iso_times import read_iso_time
from map_reduce.readers.excel.workbook_parts import TEXT_BYTES_MAX, WorkbookParts

ROWS_MAX = 1 << 22
"""Maximum number of rows per sheet: four times Excel's limit, which some programs exceed."""

COLUMNS_MAX = 18_278
"""Maximum number of columns per sheet, which corresponds to column ZZZ."""

SHARED_STRINGS_BYTES_MAX = 1 << 30

_FORMULA_CHARACTERS_MAX = 8192
"""Maximum length of a formula, which is the same as in Excel."""

_EXACT_INT_MAX = 1 << 53

_ESCAPE = re.compile(
    r"_x([Dd][89ABab][0-9A-Fa-f]{2})__x([Dd][C-Fc-f][0-9A-Fa-f]{2})_"  # a surrogate pair
    r"|_x(?![Dd][89A-Fa-f])([0-9A-Fa-f]{4})_"
)

NumberedRow = tuple[int, dict[int, Any]]
"""A row's index, and its values keyed by column index. Both indexes are zero-based."""


def unescape(text: str) -> str:
    """Decode escape sequences such as ``_x000D_``. Lone surrogates stay escaped."""
    return _ESCAPE.sub(_decode_escape, text) if "_x" in text else text


def _decode_escape(escape: re.Match[str]) -> str:
    return bytes.fromhex("".join(escape.groups(""))).decode("utf-16-be")


class WorkbookCells:
    """Reads the cells of a workbook. Raises the same errors as :class:`WorkbookParts`.

    Attributes:
        sheets: maps each sheet's part name to its display name and whether it is visible.
    """

    def __init__(self, parts: WorkbookParts) -> None:
        self._parts = parts
        main = dict(parts.get_relationships("").values()).get("officeDocument", "xl/workbook.xml")
        related = parts.get_relationships(main)
        self._epoch = WINDOWS_EPOCH
        self.sheets: dict[str, tuple[str, bool]] = {}
        for parent, tag, attributes, _ in parts.elements(main):
            if tag == "workbookPr" and attributes.get("date1904") in ("1", "true"):
                self._epoch = MAC_EPOCH
            elif (parent, tag) == ("sheets", "sheet"):
                reference = next((attributes[key] for key in attributes if key.endswith(":id")), "")
                if reference in related and related[reference][0] != "chartsheet":
                    is_visible = attributes.get("state", "visible") == "visible"
                    self.sheets[related[reference][1]] = unescape(attributes["name"]), is_visible
        by_kind = dict(related.values())
        self._strings = [*self._read_strings(by_kind.get("sharedStrings", "xl/sharedStrings.xml"))]
        self._time_kinds = self._read_datetime_styles(by_kind.get("styles", "xl/styles.xml"))

    def rows(self, sheet: str) -> Iterator[NumberedRow]:
        """Yield the non-empty rows of the sheet whose part name is ``sheet``."""
        formulas = _Formulas(self._parts)
        number = column = -1
        row: dict[int, Any] = {}
        saved = ""
        characters = 0
        # A rich-text string consists of several runs, one for each font change.
        runs: list[str] = []
        formula: tuple[dict[str, str], str] | None = None
        for parent, tag, attributes, text in self._parts.elements(sheet):
            if tag == "v":
                saved = text
            elif tag == "c" and parent == "row":
                address = attributes.get("r")
                column = (
                    _parse_column_index(address.rstrip("0123456789")) if address else column + 1
                )
                kind = attributes.get("t", "n")
                if kind == "inlineStr":
                    value = "".join(runs)
                else:
                    value = (
                        self._parse_cell_value(saved, kind, attributes.get("s")) if saved else ""
                    )
                if formula:
                    formulas.record_shared_formula(*formula, address)
                    # A formula that was never calculated must not be read as an empty cell.
                    if not saved and kind == "n":
                        value = formulas.text(*formula, address)
                if value != "":
                    row[column] = value
                    characters += len(value) if type(value) is str else 0
                saved = ""
                formula = None
                runs = []
                if column >= COLUMNS_MAX or characters > TEXT_BYTES_MAX:
                    raise self._parts.make_size_error(
                        f"a row has more than {COLUMNS_MAX:,} columns or {TEXT_BYTES_MAX:,} "
                        "characters"
                    )
            # An rPh element contains a pronunciation guide, which is not part of the value.
            elif tag == "t" and parent != "rPh":
                runs.append(unescape(text))
            elif tag == "f" and parent == "c":
                formula = attributes, text
            elif tag == "row" and parent == "sheetData":
                number = max(number + 1, int(float(attributes.get("r", 0))) - 1)
                if number >= ROWS_MAX:
                    raise self._parts.make_size_error(f"a sheet has more than {ROWS_MAX:,} rows")
                if row:
                    yield number, row
                row = {}
                column = -1
                characters = 0

    def _parse_cell_value(self, saved: str, kind: str, style: str | None) -> Any:
        """Convert a cell's stored string to a Python value.

        Excel has a single type for all numbers, and a single type for dates and times, so the
        Python type depends on the value and on its style.
        """
        if kind == "s":
            return self._strings[int(saved)]
        if kind == "b":
            return bool(int(saved))
        if kind not in ("n", "d"):
            return unescape(saved)
        time_kind = self._time_kinds.get(int(style or 0))
        if kind == "d":
            value: Any = read_iso_time(saved, time_kind)
        else:
            value = float(saved) if "." in saved or "e" in saved or "E" in saved else int(saved)
            if not time_kind:
                is_whole = type(value) is float and value.is_integer()
                return int(value) if is_whole and abs(value) <= _EXACT_INT_MAX else value
            try:
                value = from_excel(value, self._epoch, timedelta=time_kind == "timedelta")
            except (OverflowError, ValueError):
                return "#VALUE!"
        is_midnight = type(value) is datetime.datetime and value.time() == datetime.time()
        return value.date() if is_midnight and time_kind == "date" else value

    def _read_strings(self, part: str) -> Iterator[str]:
        """Yield the shared strings, which cells in all sheets refer to by index."""
        if self._parts.size_bytes(part) > SHARED_STRINGS_BYTES_MAX:
            raise self._parts.make_size_error(
                f"its shared strings unpack to more than {SHARED_STRINGS_BYTES_MAX >> 20:,} MiB"
            )
        runs: list[str] = []
        for parent, tag, _, text in self._parts.elements(part) if part in self._parts else ():
            if tag == "t" and parent != "rPh":
                runs.append(unescape(text))
            elif tag == "si":
                yield "".join(runs)
                runs.clear()

    def _read_datetime_styles(self, part: str) -> dict[int, str]:
        """Map the index of each date or time style to its :func:`_classify_datetime_format`."""
        formats = dict(numbers.BUILTIN_FORMATS)
        styles: list[int] = []
        for parent, tag, attributes, _ in self._parts.elements(part) if part in self._parts else ():
            if (parent, tag) == ("numFmts", "numFmt"):
                formats[int(attributes["numFmtId"])] = attributes["formatCode"]
            elif (parent, tag) == ("cellXfs", "xf"):
                styles.append(int(attributes.get("numFmtId", 0)))
        kinds = {number: _classify_datetime_format(formats.get(number, "")) for number in {*styles}}
        return {at: kinds[number] for at, number in enumerate(styles) if kinds[number]}


class _Formulas:
    """Resolves a sheet's formulas. A shared formula's text is stored only in its first cell."""

    def __init__(self, parts: WorkbookParts) -> None:
        self._parts = parts
        self._shared: dict[str | None, tuple[str, str]] = {}
        self._characters = 0

    def record_shared_formula(
        self, attributes: dict[str, str], text: str, cell: str | None
    ) -> None:
        if attributes.get("t") == "shared" and cell and 0 < len(text) <= _FORMULA_CHARACTERS_MAX:
            self._shared.setdefault(attributes.get("si"), (f"={unescape(text)}", cell))

    def text(self, attributes: dict[str, str], text: str, cell: str | None) -> str:
        """Return the formula of a cell, which is identified by a reference such as "B2"."""
        if text or not cell or attributes.get("si") not in self._shared:
            return f"={unescape(text)}"
        formula, origin = self._shared[attributes.get("si")]
        self._characters += len(formula)
        if self._characters > self._parts.bytes_max:
            raise self._parts.make_size_error(
                f"its formulas take over {self._parts.bytes_max:,} bytes"
            )
        return str(Translator(formula, origin).translate_formula(cell))


@lru_cache(maxsize=1024)
def _parse_column_index(letters: str) -> int:
    return int(column_index_from_string(letters.replace("$", ""))) - 1


def _classify_datetime_format(format: str) -> str:
    """Classify a number format as "date", "time", "datetime" or "timedelta"; otherwise ""."""
    # Apply Excel's length limit, because searching a long format string is slow.
    format = format[:255]
    if not numbers.is_date_format(format):
        return ""
    if numbers.is_timedelta_format(format):
        return "timedelta"
    return numbers.is_datetime(format.lower()) or "datetime"
