"""Reads dates and times in Strict Open XML, which stores them as ISO 8601 strings, not numbers.

The results equal the values in an ordinary workbook. They are rounded to milliseconds, because
Excel writes 14:30 as ``14:29:59.9999999999968050``.
"""

from __future__ import annotations

import re
from datetime import date, datetime, time, timedelta

from openpyxl.utils.datetime import from_ISO8601

_DURATION = re.compile(r"(-?)P(?=.*\d)(?:(\d+)D)?(?:T(?:(\d+)H)?(?:(\d+)M)?(?:([\d.]+)S)?)?")

_FRACTION = re.compile(r"\.\d+")


def read_iso_time(text: str, time_kind: str | None) -> date | time | timedelta:
    """Parse an ISO 8601 cell whose number format is a "date", "time", "datetime" or "timedelta".

    Raises:
        ValueError: the string is not a valid date, time or duration.
    """
    if duration := _DURATION.fullmatch(text):
        sign, *parts = duration.groups("0")
        days, hours, minutes, seconds = map(float, parts)
        length = timedelta(days, hours=hours, minutes=minutes) + _round_to_milliseconds(seconds)
        return -length if sign else length
    value: date | time = from_ISO8601(_FRACTION.sub("", text))
    fraction = _round_to_milliseconds(float(found[0]) if (found := _FRACTION.search(text)) else 0)
    if isinstance(value, time):
        moment = datetime.combine(date.min, value) + fraction
        return moment - datetime.min if time_kind == "timedelta" else moment.time()
    if isinstance(value, datetime):
        return value + fraction
    return datetime.combine(value, time()) if time_kind in ("datetime", "time") else value


def _round_to_milliseconds(seconds: float) -> timedelta:
    return timedelta(milliseconds=round(1000 * seconds))
