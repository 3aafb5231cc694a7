"""Copies the script's configuration of ``logging`` to the worker processes."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.option_values import decode_options, encode_options
from map_reduce.pickling.ownership import is_user_module
from map_reduce.pickling.process_state import PROCESS

if TYPE_CHECKING:
    import logging

_STREAMS = ("stdout", "stderr")

_USUAL_LOGGER: tuple[Any, ...] = (0, True, False, [], {})

_USUAL_LOGGING = {"disabled": 0, "loggers": {"root": (30, *_USUAL_LOGGER[1:], "")}}


def get_logging(dumps: Callable[[Any], bytes]) -> dict[str, Any]:
    """Return the logging settings that differ from a process that has not configured logging."""
    if "logging" not in sys.modules:
        return {}
    import logging

    manager = logging.root.manager
    loggers = {"root": (*_describe_logger(logging.root, dumps), "")}
    for name, logger in [*manager.loggerDict.items()]:
        if (
            isinstance(logger, logging.Logger)
            and (description := _describe_logger(logger, dumps)) != _USUAL_LOGGER
        ):
            loggers[name] = (*description, _creating_package(logger))
    options = {"disabled": manager.disable, "loggers": loggers}
    return {} if options == _USUAL_LOGGING else options


def _describe_logger(logger: logging.Logger, dumps: Callable[[Any], bytes]) -> tuple[Any, ...]:
    handlers = [
        description
        for handler in logger.handlers
        if (description := _describe_handler(handler, dumps))
    ]
    filters = _describe_filters(logger, dumps)
    return logger.level, logger.propagate, logger.disabled, handlers, filters


def _creating_package(logger: logging.Logger) -> str:
    """Return the installed package that makes this logger in its own way when it is imported; ""
    for others. astropy has a class of loggers, and openai gives its logger a filter, which no
    worker could unpickle without importing the package."""
    if package := _installed_package_of(type(logger)):
        return package
    package = logger.name.partition(".")[0]
    return package if {*map(_installed_package_of, logger.filters)} == {package} else ""


def _installed_package_of(value: object) -> str:
    """Return the package that defines this class, function or object's class; "" if that is
    ``logging`` or the user's."""
    name = getattr(value, "__module__", None) or "logging"
    return "" if name == "logging" or is_user_module(sys.modules.get(name)) else name.split(".")[0]


def _describe_handler(
    handler: logging.Handler, dumps: Callable[[Any], bytes]
) -> tuple[Any, ...] | None:
    """Return a handler that writes to a standard stream or a file, with the format of its lines."""
    import logging

    stream = getattr(handler, "stream", None)
    names = [name for name in _STREAMS if stream is not None and stream is getattr(sys, name)]
    if type(handler) is not logging.StreamHandler or not names:
        from map_reduce.pickling.script_files import find_log_file

        if not (path := find_log_file(handler)):
            return None
        names = [path]
    formatter, filters = handler.formatter, _describe_filters(handler, dumps)
    if type(formatter) is not logging.Formatter:
        return names[0], handler.level, filters, None, None
    return names[0], handler.level, filters, formatter._fmt, formatter.datefmt


def _describe_filters(owner: logging.Filterer, dumps: Callable[[Any], bytes]) -> dict[str, bytes]:
    return encode_options(
        {f"log filter {n}": entry for n, entry in enumerate(owner.filters)}, dumps
    )


def set_logging(settings: Mapping[str, Any]) -> None:
    """Configure logging as the script has done."""
    if not settings:
        return
    import logging

    logging.disable(settings["disabled"])
    for name, (*description, creator) in settings["loggers"].items():
        if creator:
            when_imported({creator: partial(_set_logger, (), name, *description)})
            continue
        added = _set_logger((), name, *description)
        package = name.partition(".")[0]
        if added and name != "root" and package not in sys.modules:  # it can add the same handlers
            when_imported({package: partial(_set_logger, added, name, *description)})


def _set_logger(
    former: Sequence[logging.Handler],
    name: str,
    level: int,
    propagates: bool,
    disabled: bool,
    handlers: Sequence[Sequence[Any]],
    filters: Mapping[str, bytes],
    _: object = None,
) -> list[logging.Handler]:
    """Set up a logger, without these former handlers. Return those that were added."""
    import logging

    logger = logging.getLogger(name) if name != "root" else logging.root
    for handler in former:
        logger.removeHandler(handler)
    logger.setLevel(level)
    logger.propagate, logger.disabled = propagates, disabled
    if not logger.filters:  # else the user's modules have set up logging
        _add_filters(logger, filters)
    wanted = [] if logger.handlers else [entry for entry in handlers if _can_write_to(entry[0])]
    added = [_make_handler(*description) for description in wanted]
    for handler in added:
        logger.addHandler(handler)
    return added


def _can_write_to(stream: str) -> bool:
    """Whether this is a standard stream, or a file on the script's machine."""
    return stream in _STREAMS or PROCESS.is_private


def _make_handler(
    stream: str, level: int, filters: Mapping[str, bytes], line: str | None, date: str | None
) -> logging.Handler:
    import logging

    handler: logging.Handler
    if stream in _STREAMS:
        handler = logging.StreamHandler(getattr(sys, stream))
    else:
        from map_reduce.pickling.shared_log import SharedLogHandler

        handler = SharedLogHandler(stream, encoding="utf-8", delay=True)
    handler.setLevel(level)
    _add_filters(handler, filters)
    if line is not None:
        style = "%" if "%(" in line else "{" if "{" in line else "$"
        handler.setFormatter(logging.Formatter(line, date, style))  # type: ignore[arg-type]
    return handler


def _add_filters(owner: logging.Filterer, filters: Mapping[str, bytes]) -> None:
    for entry in decode_options(filters).values():
        owner.addFilter(entry)
