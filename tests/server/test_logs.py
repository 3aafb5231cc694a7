from __future__ import annotations

import json
import logging
import sys

import pytest

from map_reduce.cli.logs import JsonFormatter, set_up_logging
from map_reduce.errors import ConfigError


def test_log_record_with_exception_is_one_json_line() -> None:
    try:
        raise ValueError("what\nwent wrong")
    except ValueError:
        record = logging.LogRecord(
            "map_reduce.x", logging.ERROR, "f", 1, "two\nlines: %s", ("é",), sys.exc_info()
        )
    line = JsonFormatter().format(record)
    assert "\n" not in line
    logged = json.loads(line)
    assert logged["message"] == "two\nlines: é"
    assert logged["level"] == "ERROR"
    assert logged["error"].endswith("ValueError: what\nwent wrong")
    assert logged["time"].endswith("+00:00")


@pytest.mark.parametrize(
    ("environ", "named"),
    [({"MR_LOG_LEVEL": "LOUD"}, "MR_LOG_LEVEL='LOUD'"), ({"MR_LOG_FORMAT": "xml"}, "'xml'")],
)
def test_invalid_log_level_or_format_is_reported(environ: dict[str, str], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        set_up_logging(environ)
