"""Configures logging for the commands."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Mapping
from datetime import datetime, timezone

from map_reduce.errors import ConfigError

LEVEL_VARIABLE = "MR_LOG_LEVEL"
FORMAT_VARIABLE = "MR_LOG_FORMAT"
TEXT_FORMAT = "%(asctime)s %(process)d %(levelname)s %(name)s: %(message)s"


class JsonFormatter(logging.Formatter):
    """Formats each log record as a JSON object, with its time in UTC.

    The keys are ``time``, ``process``, ``level``, ``logger``, ``message`` and ``thread``, plus
    ``error`` if the record has an exception.
    """

    def format(self, record: logging.LogRecord) -> str:
        fields = {
            "time": datetime.fromtimestamp(record.created, timezone.utc).isoformat(),
            "process": record.process,
            "level": record.levelname,
            "logger": record.name,
            "message": record.getMessage(),
            "thread": record.threadName,
        }
        if record.exc_info:
            fields["error"] = self.formatException(record.exc_info)
        return json.dumps(fields, ensure_ascii=False)


def set_up_logging(environ: Mapping[str, str] = os.environ) -> None:
    """Configure logging to standard error from ``MR_LOG_LEVEL`` and ``MR_LOG_FORMAT``.

    Raises:
        ConfigError: one of these variables has an invalid value.
    """
    level = environ.get(LEVEL_VARIABLE, "WARNING").upper()
    if not isinstance(logging.getLevelName(level), int):
        raise ConfigError(
            f"{LEVEL_VARIABLE}={level!r} is not a log level; use DEBUG, INFO, WARNING or ERROR"
        )
    form = environ.get(FORMAT_VARIABLE, "text").lower()
    if form not in ("text", "json"):
        raise ConfigError(f"{FORMAT_VARIABLE}={form!r} is not a log format; use text or json")
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter() if form == "json" else logging.Formatter(TEXT_FORMAT))
    logging.basicConfig(level=level, handlers=[handler])
