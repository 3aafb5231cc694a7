"""Copies the script's ``logging`` configuration to the worker processes.

Levels, ``propagate`` and filters are always copied. How handlers are treated depends on where the
workers run:

- The script's own workers forward their records to the script. Each logger that has handlers gets
  a *stand-in* for them (``log_records.py``), which runs their filters and formatters in the context
  of the call. If a module adds a handler on import, that handler has a *twin* in the worker. The
  stand-in replaces the twin, because an arbitrary handler might lose or duplicate output there.
- Other workers get copies of the plain stream handlers for stdout and stderr, unless a module has
  already added handlers to the logger on import.

Handlers that a function adds later are local to the worker. ``basicConfig`` takes effect in a
worker unless the script's root logger writes to a standard stream or a file.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, NamedTuple

from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.option_values import decode_options, encode_options
from map_reduce.pickling.ownership import is_user_module
from map_reduce.pickling.process_state import PROCESS
from map_reduce.pickling.script_files import find_log_file

if TYPE_CHECKING:
    import logging

    from map_reduce.pickling.log_records import Receivers

_ADDED: list[logging.Handler] = []
"""The log handlers that this worker has installed to represent the script's handlers."""

_CONFIGURED: dict[str, tuple[Any, ...]] = {}
"""The state of each logger right after this worker configured it, by logger name."""

_STREAMS = ("stdout", "stderr")

_FORMATTER = "a log formatter"

_DEFAULT_LOGGER: tuple[Any, ...] = (0, True, False, [], {})


class _ScriptHandler(NamedTuple):
    """Description of one of the script's log handlers. Stored pickles depend on the field order.

    Attributes:
        stream: see :func:`find_standard_stream`. In old pickles, it can be a file path.
        id: the handler's ``id`` in the script, or None unless all its filters can be sent.
        kind: a string that is equal for a handler and for its twin in a worker.
        format_kind: see :func:`_describe_format`.
        formatter: the pickled formatter, if its class is user-defined.
        format_state: a digest of the formatter's state (``log_state.py``).
    """

    stream: str
    level: int
    filters: Mapping[str, bytes]
    line_format: str | None
    date_format: str | None
    id: int | None = None
    has_file: bool = False
    kind: str = ""
    format_kind: str = ""
    formatter: Mapping[str, bytes] = {}
    record_factory: str = ""
    format_state: int = 0


def get_logging_settings(
    dumps: Callable[[Any], bytes], *, forwards: bool = False
) -> dict[str, Any]:
    """Return the settings of the root logger, and of every other configured logger.

    Args:
        forwards: whether workers forward their log records to this process.
    """
    import logging

    manager = logging.root.manager
    loggers = {"root": (*_describe_logger(logging.root, dumps, forwards), "")}
    for name, logger in [*manager.loggerDict.items()]:
        if (
            isinstance(logger, logging.Logger)
            and (description := _describe_logger(logger, dumps, forwards)) != _DEFAULT_LOGGER
        ):
            loggers[name] = (*description, _find_owning_package(logger))
    return {"disabled": manager.disable, "loggers": loggers, "forwards": forwards}


def find_standard_stream(handler: logging.Handler) -> str:
    """Return "stdout" or "stderr" if a plain ``StreamHandler`` writes to it, and "" otherwise."""
    import logging

    if type(handler) is not logging.StreamHandler or handler.stream is None:
        return ""
    return next((name for name in _STREAMS if handler.stream is getattr(sys, name)), "")


def _describe_logger(
    logger: logging.Logger, dumps: Callable[[Any], bytes], forwards: bool
) -> tuple[Any, ...]:
    handlers = [
        tuple(_describe_handler(handler, dumps, forwards))
        for handler in logger.handlers
        if forwards or find_standard_stream(handler)
    ]
    filters = _describe_filters(logger, dumps)
    return logger.level, logger.propagate, logger.disabled, handlers, filters


def _find_owning_package(logger: logging.Logger) -> str:
    """Return the installed package that customizes this logger on import, or "".

    For example, astropy has its own logger class, and openai adds a filter to its logger. A worker
    could not unpickle that filter without importing the package.
    """
    if package := _find_installed_package(type(logger)):
        return package
    package = logger.name.partition(".")[0]
    return package if {*map(_find_installed_package, logger.filters)} == {package} else ""


def _find_installed_package(value: object) -> str:
    """Return the installed package that defines a class, a function or an object's class.

    Returns "" for ``logging`` itself and for user code.
    """
    name = getattr(value, "__module__", None) or "logging"
    return "" if name == "logging" or is_user_module(sys.modules.get(name)) else name.split(".")[0]


def _describe_handler(
    handler: logging.Handler, dumps: Callable[[Any], bytes], forwards: bool
) -> _ScriptHandler:
    import logging

    level = sys.maxsize if type(handler) is logging.NullHandler else handler.level
    formatter = handler.formatter
    filters = _describe_filters(handler, dumps)
    described = _ScriptHandler(find_standard_stream(handler), level, filters, None, None)
    if type(formatter) is logging.Formatter:
        described = described._replace(line_format=formatter._fmt, date_format=formatter.datefmt)
    if not forwards:
        return described
    format_kind = _describe_format(handler)
    if format_kind and formatter is not None:
        from map_reduce.pickling.log_state import FormatterState

        described = described._replace(format_state=FormatterState(formatter).digest())
    is_sent = format_kind and not _find_installed_package(formatter)
    return described._replace(
        id=id(handler) if len(filters) == len(handler.filters) else None,
        has_file=bool(find_log_file(handler)),
        kind=_describe_type_and_target(handler),
        format_kind=format_kind,
        formatter=encode_options({_FORMATTER: formatter}, dumps) if is_sent else {},
        record_factory=_get_record_factory_name(),
    )


def _describe_type_and_target(handler: logging.Handler) -> str:
    return repr((type(handler), getattr(handler, "baseFilename", _writes_to_memory(handler))))


def _writes_to_memory(handler: logging.Handler) -> bool:
    import logging

    return type(handler) is logging.StreamHandler and type(handler.stream) is io.StringIO


def _describe_format(handler: logging.Handler) -> str:
    """Return a string with the class and settings of a handler's formatter.

    It reveals whether the script has replaced the formatter since the import. The result is "" if
    workers cannot, or do not need to, format records for this handler.
    """
    import logging

    formatter = handler.formatter
    if type(formatter) is logging.Formatter or not isinstance(formatter, logging.Formatter):
        return ""
    if type(handler).format is not logging.Handler.format:
        return ""
    settings = [item for item in vars(formatter).items() if type(item[1]) in (str, bool)]
    return repr((type(formatter), settings))


def _get_record_factory_name() -> str:
    import logging

    return getattr(logging.getLogRecordFactory(), "__qualname__", "")


def _describe_filters(owner: logging.Filterer, dumps: Callable[[Any], bytes]) -> dict[str, bytes]:
    return encode_options(
        {f"log filter {n}": entry for n, entry in enumerate(owner.filters)}, dumps
    )


def apply_logging_settings(settings: Mapping[str, Any]) -> None:
    """Apply the script's logging configuration to this process."""
    import logging

    logging.disable(settings["disabled"])
    forwards = settings.get("forwards", False) and PROCESS.send_log_record is not None
    set_logger = partial(_set_logger, forwards)
    for name, (*description, creator) in settings["loggers"].items():
        if creator:
            when_imported({creator: partial(set_logger, name, *description)})
            continue
        added = set_logger(name, *description)
        package = name.partition(".")[0]
        # The logger's package can add the same handlers when it is imported, so configure the
        # logger again afterwards.
        if added and name != "root" and package not in sys.modules:
            when_imported({package: partial(set_logger, name, *description)})


def omit_changed_loggers(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the script's logging settings without the loggers that this worker has modified.

    A pool's initializer or its calls can modify loggers.
    """
    import logging

    loggers = {
        name: description
        for name, description in settings["loggers"].items()
        if name not in _CONFIGURED or _CONFIGURED[name] == _get_state(logging.getLogger(name))
    }
    return {**settings, "loggers": loggers, "disabled": logging.root.manager.disable}


def _get_state(logger: logging.Logger) -> tuple[Any, ...]:
    return logger.level, logger.propagate, logger.disabled, *logger.handlers


def _set_logger(
    forwards: bool,
    name: str,
    level: int,
    propagates: bool,
    disabled: bool,
    handlers: Sequence[Sequence[Any]],
    filters: Mapping[str, bytes],
    _: object = None,
) -> list[logging.Handler]:
    """Configure a logger, replacing the handlers from earlier calls. Return the added handlers."""
    import logging

    logger = logging.getLogger(name)
    removed = [old for old in logger.handlers if old in _ADDED or (forwards and handlers)]
    for handler in removed:
        logger.removeHandler(handler)
        if isinstance(handler, logging.FileHandler):
            # On Windows, an open handle would prevent the script from rotating the file.
            handler.close()
    logger.setLevel(level)
    logger.propagate = propagates
    logger.disabled = disabled
    # Existing filters mean that the user's modules have already configured this logger.
    if not logger.filters:
        logger.filters += decode_options(filters).values()
    wanted = [] if logger.handlers else [_ScriptHandler(*entry) for entry in handlers]
    if forwards and wanted:
        added = _make_stand_ins(name, wanted, [*removed])
        if name == "root" and not any(handler.stream or handler.has_file for handler in wanted):
            _patch_basic_config([handler for handler in added if handler not in removed])
    else:
        added = [_copy_handler(handler) for handler in wanted if handler.stream in _STREAMS]
    for handler in added:
        logger.addHandler(handler)
    _ADDED.extend(added)
    _CONFIGURED[name] = _get_state(logger)
    return added


def _patch_basic_config(stand_ins: list[logging.Handler]) -> None:
    """Patch ``logging.basicConfig`` so that it replaces the root logger's forwarding handlers.

    It normally does nothing if the root logger has handlers. But these only represent handlers in
    the script, such as the one that pytest installs.
    """
    import logging

    configure = logging.basicConfig

    @wraps(configure)
    def configure_without_stand_ins(**options: Any) -> None:
        if logging.root.handlers == stand_ins:
            options["force"] = True
        configure(**options)

    logging.basicConfig = configure_without_stand_ins


def _make_stand_ins(
    logger: str, handlers: Sequence[_ScriptHandler], imported: list[logging.Handler]
) -> list[logging.Handler]:
    """Create a worker's handlers for a logger. ``imported`` lists those that modules have added."""
    from map_reduce.pickling.log_records import Receivers

    stand_ins: list[logging.Handler] = []
    kept = []
    others = []
    separate: tuple[int, ...] = ()
    for handler in handlers:
        twin = next(
            (added for added in imported if _describe_type_and_target(added) == handler.kind), None
        )
        imported = [added for added in imported if added is not twin]
        if twin is not None and _writes_to_memory(twin):
            # Keep an in-memory handler. A call might read its contents, and nothing else sees them.
            kept.append(twin)
        filters = [] if handler.id is None else [*decode_options(handler.filters).values()]
        if handler.id is None or len(filters) < len(handler.filters):
            # Some filters are unavailable here, so the script filters and formats the records.
            others.append((handler._replace(id=None), twin))
        elif filters:
            stand_ins.append(_make_stand_in(Receivers(logger, only=handler.id), [(handler, twin)]))
            stand_ins[-1].filters = filters
            separate += (handler.id,)
        else:
            others.append((handler, twin))
    if others:
        stand_ins.append(_make_stand_in(Receivers(logger, without=separate), others))
    return stand_ins + kept


def _find_format(
    handler: _ScriptHandler, twin: logging.Handler | None
) -> Callable[[logging.LogRecord], str | None] | None:
    """Return a function that formats records like the script's handler, or None if unavailable."""
    from map_reduce.pickling.log_state import WorkerFormatter

    # A different record factory would add different fields to the records.
    if not handler.format_kind or handler.record_factory != _get_record_factory_name():
        return None
    imported = None
    if twin is not None and twin.formatter and _describe_format(twin) == handler.format_kind:
        imported = WorkerFormatter(twin.formatter, handler.format_state)
        if imported.has_matched:
            return imported
    sent = decode_options(handler.formatter).get(_FORMATTER)
    return imported if sent is None else WorkerFormatter(sent, handler.format_state)


def _make_stand_in(
    receivers: Receivers, handlers: Sequence[tuple[_ScriptHandler, logging.Handler | None]]
) -> logging.Handler:
    from map_reduce.pickling.log_records import ForwardingHandler

    assert PROCESS.send_log_record is not None
    stand_in = ForwardingHandler(receivers, PROCESS.send_log_record)
    stand_in.setLevel(min(handler.level for handler, _ in handlers))
    for handler, twin in handlers:
        if handler.id is not None and (format_record := _find_format(handler, twin)):
            stand_in.formats[handler.id] = format_record
    if shown := [handler for handler, _ in handlers if handler.stream]:
        lowest = min(shown, key=lambda handler: handler.level)
        stand_in.shown_level, stand_in.formatter = lowest.level, _make_formatter(lowest)
    return stand_in


def _copy_handler(described: _ScriptHandler) -> logging.Handler:
    import logging

    handler = logging.StreamHandler(getattr(sys, described.stream))
    handler.setLevel(described.level)
    handler.setFormatter(_make_formatter(described))
    handler.filters += decode_options(described.filters).values()
    return handler


def _make_formatter(handler: _ScriptHandler) -> logging.Formatter | None:
    import logging

    if (line := handler.line_format) is None:
        return None
    if "%(" in line:
        style = "%"
    elif "{" in line:
        style = "{"
    else:
        style = "$"
    return logging.Formatter(line, handler.date_format, style, validate=False)  # type: ignore[arg-type]
