"""Sends the settings of the script's process to its workers."""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import pickle
import sys
import threading
import types
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from map_reduce.pickling.changes import when_imported
from map_reduce.pickling.objects import is_own
from map_reduce.pickling.rebuild import HERE
from map_reduce.util.descriptors import allow_open_files
from map_reduce.util.environment import import_path
from map_reduce.util.lazy import Late

TYPE_CHECKING = False  # as in ``util/environment.py``

if TYPE_CHECKING:
    import logging

    from map_reduce.pickling import pickler
else:
    logging = Late("logging")
    pickler = Late("map_reduce.pickling.pickler")


# ----------------------------------------------------------------------
# Copy settings of the script's process that change results to the worker processes.
#
# Copied: ``sys.argv``; folders of the import path that the node lacks, to be searched last; the
# recursion limit; the longest int that can become text; the decimal context;
# ``csv.field_size_limit`` and the dialects of ``csv``; the locale; warning filters; the default
# timeout of sockets; the limit of open files; the stack size of threads; numpy's error handling and
# print options; the options of pandas and matplotlib; the settings of Django; logging levels; and
# log handlers that write to standard output or error or, on the script's machine, to a file: each
# line is appended at once, so lines of several processes do not mix. Only modules that the script
# has loaded are checked.
#
# Not copied: the state of ``random`` and of numpy's generator, even if the script has seeded
# them. All workers would draw the same numbers, so a simulation in twelve tasks would be one
# simulation twelve times. For the same reason, a seed that a module sets on import does not last
# here, and a generator in a global variable gets a new one.


OWN_FRAMES = 100
"""The most stack frames of this library below the user's functions in a worker process."""

_RECURSION_LIMIT = 1000
_CSV_FIELD_MAX = 131072
_OPEN_FILES = 4096
_USUAL_WARNINGS = (
    ("default", "", "builtins", "DeprecationWarning", "__main__", 0),
    ("ignore", "", "builtins", "DeprecationWarning", "", 0),
    ("ignore", "", "builtins", "PendingDeprecationWarning", "", 0),
    ("ignore", "", "builtins", "ImportWarning", "", 0),
    ("ignore", "", "builtins", "ResourceWarning", "", 0),
)
_STREAMS = ("stdout", "stderr")


def _by_itself(value: Any) -> bytes:
    return pickler.dump_bytes(value, pickler.Pickler)


def settings_taken(pickled: Callable[[Any], bytes] = _by_itself) -> dict[str, Any]:
    """Return the settings of this process as plain data, without those that have their usual
    value.

    Args:
        pickled: pickles functions and filters, and notes the modules that they need.
    """
    found: dict[str, Any] = {
        "argv": [str(argument) for argument in sys.argv],
        "path": import_path(),
        "logging": _logging(pickled),
    }
    if (django := _django(pickled)) is not None:
        found["django"] = django
    for name, (module, current, usual, _) in _SIMPLE.items():
        if (value := current(pickled) if module in _SLOW else current()) != usual:
            found[name] = value
    return found


def begin_settings(given: Mapping[str, Any]) -> None:
    """Apply the settings that the user's modules can read on import."""
    sys.argv[:] = given["argv"]
    sys.path += [entry for entry in given["path"] if entry not in sys.path]


def prepare_django(given: Mapping[str, Any]) -> None:
    """Set up Django as the script has done, as soon as it is imported: models need that."""
    if (told := given.get("django")) is not None:
        when_imported({"django": partial(_set_up_django, *told)})


def complete_settings(given: Mapping[str, Any]) -> None:
    """Apply all other settings, even if the modules have changed them."""
    for name, (module, _, usual, _) in _SIMPLE.items():
        adopt = functools.partial(_adopt, name, given.get(name, usual))
        if module in sys.modules:
            adopt()
        elif name in given and module in _SLOW:
            when_imported({module: adopt})
        elif name in given:
            adopt()
    _set_logging(given["logging"])


def _adopt(name: str, wanted: Any, _: object = None) -> None:
    _, current, _, change = _SIMPLE[name]
    if current() != wanted:
        change(wanted)


@contextlib.contextmanager
def own_randomness() -> Iterator[None]:
    """Restore the random generators afterwards, because imported modules can seed them."""
    random = sys.modules.get("random")
    state = None if random is None else random.getstate()
    try:
        yield
    finally:
        if (random := sys.modules.get("random")) is not None:
            random.seed() if state is None else random.setstate(state)
        if (of_numpy := sys.modules.get("numpy.random")) is not None:
            of_numpy.seed()


# ------------------------------------------------------------- single settings


def _decimal() -> tuple[Any, ...] | None:
    if "decimal" not in sys.modules:
        return None
    import decimal

    contexts = decimal.getcontext(), decimal.DefaultContext
    told = tuple(_told(context) for context in contexts)
    return None if told == (_USUAL_DECIMAL, _USUAL_DECIMAL) else told


_USUAL_DECIMAL = (
    *(28, "ROUND_HALF_EVEN", -999999, 999999, 1, 0),
    ("DivisionByZero", "InvalidOperation", "Overflow"),
)


def _told(context: Any) -> tuple[Any, ...]:
    traps = sorted(signal.__name__ for signal, trapped in context.traps.items() if trapped)
    plain = context.prec, context.rounding, context.Emin, context.Emax
    return (*plain, context.capitals, context.clamp, tuple(traps))


def _set_decimal(told: tuple[Any, ...] | None) -> None:
    import decimal

    make: Callable[..., decimal.Context] = decimal.Context
    current, default = (
        make(*plain, flags=[], traps=[getattr(decimal, name) for name in traps])
        for *plain, traps in told or (_USUAL_DECIMAL, _USUAL_DECIMAL)
    )
    decimal.setcontext(current)
    for name in ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps"):
        setattr(decimal.DefaultContext, name, getattr(default, name))


def _csv() -> int:
    csv = sys.modules.get("csv")
    return _CSV_FIELD_MAX if csv is None else csv.field_size_limit()


def _set_csv(limit: int) -> None:
    import csv

    csv.field_size_limit(limit)


def _dialects() -> dict[str, dict[str, Any]]:
    """Return the dialects that the script has registered, as the arguments that make them."""
    csv: Any = sys.modules.get("csv")
    names = () if csv is None else csv.list_dialects()
    return {
        name: {part: getattr(csv.get_dialect(name), part) for part in _OF_DIALECTS}
        for name in names
        if name not in _USUAL_DIALECTS
    }


_USUAL_DIALECTS = ("excel", "excel-tab", "unix")
_OF_DIALECTS = (
    *("delimiter", "doublequote", "escapechar", "lineterminator"),
    *("quotechar", "quoting", "skipinitialspace", "strict"),
)


def _set_dialects(told: dict[str, dict[str, Any]]) -> None:
    import csv

    for name, given in told.items():
        csv.register_dialect(name, **given)


def _digits() -> int:
    return sys.get_int_max_str_digits() if hasattr(sys, "get_int_max_str_digits") else 0


def _locale() -> str:
    """Return the locale; "" if the process has not set any."""
    locale = sys.modules.get("locale")
    if locale is None:
        return ""
    told: str = locale.setlocale(locale.LC_ALL)
    parts = [part.partition("=") for part in told.split(";")]
    unset = all(value == "C" for name, _, value in parts if name != "LC_CTYPE")
    return "" if unset else told


def _set_locale(told: str) -> None:
    import locale

    try:
        locale.setlocale(locale.LC_ALL, told or "C")
    except locale.Error:
        warnings.warn(f"this node does not have the script's locale, {told}", stacklevel=2)


def _numpy(pickled: Callable[[Any], bytes] = _by_itself) -> tuple[Any, Any] | None:
    """Return how numpy handles floating-point errors, and how it prints."""
    numpy = sys.modules.get("numpy")
    if numpy is None or not hasattr(numpy, "get_printoptions"):  # it is being imported
        return None
    options = {k: v for k, v in numpy.get_printoptions().items() if v is not None}
    told = numpy.geterr(), _sendable(options, pickled)
    return None if told == _USUAL_NUMPY else told


def _sendable(options: Mapping[str, Any], pickled: Callable[[Any], bytes]) -> dict[str, Any]:
    """Return the options that can be sent; those that are not plain values are pickled."""
    found = {}
    for name, value in options.items():
        try:
            found[name] = value if type(value) in _PLAIN else pickled(value)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001, S112  a user's __reduce__ can raise anything
            continue
    return found


def _loaded(told: Mapping[str, Any]) -> dict[str, Any]:
    """Return these options, without those that need a package that only the script has."""
    found = {}
    for name, value in told.items():
        try:
            found[name] = pickle.loads(value) if isinstance(value, bytes) else value
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  a user's __setstate__ can raise anything
            warnings.warn(
                f"{name} is not as in the script, because this node cannot load it: "
                f"{type(error).__name__}: {error}",
                stacklevel=2,
            )
    return found


_PLAIN = (int, float, str, bool)
_USUAL_NUMPY = (
    {"divide": "warn", "over": "warn", "under": "ignore", "invalid": "warn"},
    {
        "edgeitems": 3,
        "threshold": 1000,
        "floatmode": "maxprec",
        "precision": 8,
        "suppress": False,
        "linewidth": 75,
        "nanstr": "nan",
        "infstr": "inf",
        "sign": "-",
        "legacy": False,
    },
)


def _set_numpy(told: tuple[Any, Any] | None) -> None:
    numpy: Any = sys.modules["numpy"]
    errors, options = told or _USUAL_NUMPY
    numpy.seterr(**errors)
    numpy.set_printoptions(**_loaded(options))


_COLOURS = "image.cmap"


def _matplotlib(pickled: Callable[[Any], bytes] = _by_itself) -> dict[str, Any]:
    """Return the parameters of matplotlib that have not their default value."""
    matplotlib: Any = sys.modules.get("matplotlib")
    if not hasattr(matplotlib, "rcParamsDefault"):  # it is being imported
        return {}
    names = matplotlib.rcParams.keys() - {"backend", "backend_fallback"}
    usual, now = matplotlib.rcParamsDefault, matplotlib.rcParams
    changed = {name: value for name in names if (value := now[name]) != usual.get(name)}
    if _COLOURS in changed:  # its name may be known only to another package, such as seaborn
        changed[_COLOURS] = matplotlib.colormaps.get_cmap(changed[_COLOURS])
    return _sendable(changed, pickled)


def _set_matplotlib(told: dict[str, Any]) -> None:
    matplotlib: Any = sys.modules["matplotlib"]
    for name, value in _loaded(told).items():
        if name == _COLOURS:
            if value.name not in matplotlib.colormaps:
                matplotlib.colormaps.register(value)
            value = value.name
        matplotlib.rcParams[name] = value


def _pandas(pickled: Callable[[Any], bytes] = _by_itself) -> dict[str, Any]:
    """Return the options of pandas that have not their default value."""
    config = sys.modules.get("pandas._config.config")
    known = getattr(config, "_registered_options", {})
    found: dict[str, Any] = {}
    for name, option in [*known.items()]:
        value = getattr(config, "_global_config", {})
        for part in name.split("."):
            value = value[part]
        if callable(value):  # how to show numbers
            found |= _sendable({name: value}, pickled)
        elif type(value) in (*_PLAIN, type(None)) and value != option.defval:
            found[name] = value
    return found


def _set_pandas(told: dict[str, Any]) -> None:
    pandas: Any = sys.modules["pandas"]
    for name, value in _loaded(told).items():
        pandas.set_option(name, value)


def _django(pickled: Callable[[Any], bytes]) -> tuple[str, dict[str, Any], bool] | None:
    """Return the name of the module with Django's settings, or else the settings, and whether the
    applications are set up; None if it has no settings yet."""
    settings: Any = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return None
    holder = settings._wrapped
    given: dict[str, Any] = {}
    while hasattr(holder, "default_settings"):
        given = {name: value for name, value in vars(holder).items() if name.isupper()} | given
        holder = holder.default_settings
    apps = sys.modules["django.apps"].apps
    if apps.ready:  # so that the user's own applications are sent
        own = [app.models_module or app.module for app in apps.get_app_configs()]
        pickled([module for module in own if is_own(module)])
    module = getattr(holder, "SETTINGS_MODULE", None) or ""
    return module, _sendable(given, pickled), apps.ready


def _set_up_django(
    module: str, given: Mapping[str, Any], is_set_up: bool, django: types.ModuleType
) -> None:
    settings = importlib.import_module("django.conf").settings
    if module:
        os.environ.setdefault("DJANGO_SETTINGS_MODULE", module)
        for name, value in _loaded(given).items():
            setattr(settings, name, value)
    else:
        settings.configure(**_loaded(given))
    if is_set_up:
        django.setup()


def _timeout() -> float | None:
    socket = sys.modules.get("socket")
    return None if socket is None else socket.getdefaulttimeout()


def _set_timeout(seconds: float | None) -> None:
    import socket

    socket.setdefaulttimeout(seconds)


def _open_files() -> int:
    """Return how many files this process can have open; 0 if that is not more than usual."""
    resource = sys.modules.get("resource")
    most = 0 if resource is None else resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return most if most > _OPEN_FILES else 0


def _stack() -> int:
    """Return the stack size of new threads. Without an argument, the function would reset it."""
    size = threading.stack_size()
    if size:
        threading.stack_size(size)
    return size


def _set_stack(size: int) -> None:
    threading.stack_size(size)


def _warnings() -> tuple[tuple[Any, ...], ...]:
    return tuple(
        (
            action,
            getattr(message, "pattern", message) or "",
            category.__module__,
            category.__qualname__,
            getattr(module, "pattern", module) or "",
            line,
        )
        for action, message, category, module, line in warnings.filters
        if isinstance(category, type)
    )


def _set_warnings(filters: tuple[tuple[Any, ...], ...]) -> None:
    warnings.resetwarnings()
    for action, message, where, name, module, line in reversed(filters):
        if where != "builtins" and where not in sys.modules:
            continue  # no module with these warnings was imported
        category = getattr(importlib.import_module(where), name, None)
        if category is None:  # the script's own
            continue
        if message or module:
            warnings.filterwarnings(action, message, category, module, line)
        else:
            warnings.simplefilter(action, category, line)


Setting = tuple[str, Callable[..., Any], Any, Callable[[Any], None]]

_SIMPLE: Mapping[str, Setting] = {
    "recursion": (
        "sys",
        sys.getrecursionlimit,
        _RECURSION_LIMIT,
        lambda limit: sys.setrecursionlimit(limit + OWN_FRAMES),
    ),
    "digits": ("sys", _digits, 4300, lambda most: sys.set_int_max_str_digits(most)),
    "decimal": ("decimal", _decimal, None, _set_decimal),
    "csv": ("csv", _csv, _CSV_FIELD_MAX, _set_csv),
    "locale": ("locale", _locale, "", _set_locale),
    "dialects": ("csv", _dialects, {}, _set_dialects),
    "numpy": ("numpy", _numpy, None, _set_numpy),
    "pandas": ("pandas", _pandas, {}, _set_pandas),
    "matplotlib": ("matplotlib", _matplotlib, {}, _set_matplotlib),
    "timeout": ("socket", _timeout, None, _set_timeout),
    "files": ("resource", _open_files, 0, allow_open_files),
    "stack": ("threading", _stack, 0, _set_stack),
    "warnings": ("warnings", _warnings, _USUAL_WARNINGS, _set_warnings),
}
"""Each setting's module, and how to read it, its usual value, and how to set it."""

_SLOW = ("numpy", "pandas", "matplotlib")
"""Modules that are not imported only because of their settings."""


# ------------------------------------------------------------------ logging


def _logging(pickled: Callable[[Any], bytes]) -> dict[str, Any]:
    """Return the logging settings that differ from a process that has not configured logging."""
    if "logging" not in sys.modules:
        return {}
    manager = logging.root.manager
    loggers = {"root": (*_of_logger(logging.root, pickled), "")}
    for name, logger in [*manager.loggerDict.items()]:
        if (
            isinstance(logger, logging.Logger)
            and (told := _of_logger(logger, pickled)) != _USUAL_LOGGER
        ):
            loggers[name] = (*told, _maker_of(logger))
    found = {"disabled": manager.disable, "loggers": loggers}
    return {} if found == _USUAL_LOGGING else found


_USUAL_LOGGER: tuple[Any, ...] = (0, True, False, [], {})
_USUAL_LOGGING = {"disabled": 0, "loggers": {"root": (30, *_USUAL_LOGGER[1:], "")}}


def _of_logger(logger: logging.Logger, pickled: Callable[[Any], bytes]) -> tuple[Any, ...]:
    handlers = [told for handler in logger.handlers if (told := _handler(handler, pickled))]
    filters = _filters(logger, pickled)
    return logger.level, logger.propagate, logger.disabled, handlers, filters


def _maker_of(logger: logging.Logger) -> str:
    """Return the installed package that makes this logger in its own way when it is imported, as
    astropy does; "" for others."""
    kind = type(logger)
    module = sys.modules.get(kind.__module__)
    return "" if kind.__module__ == "logging" or is_own(module) else kind.__module__.split(".")[0]


def _handler(handler: logging.Handler, pickled: Callable[[Any], bytes]) -> tuple[Any, ...] | None:
    """Return a handler that writes to a standard stream or a file, with the format of its lines."""
    stream = getattr(handler, "stream", None)
    names = [name for name in _STREAMS if stream is not None and stream is getattr(sys, name)]
    if isinstance(handler, logging.FileHandler):
        if handler.baseFilename == os.path.abspath(os.devnull):
            return None  # pytest's: it shows what is logged in another way, which needs its process
        names = [handler.baseFilename]
    elif type(handler) is not logging.StreamHandler or not names:
        return None
    formatter, filters = handler.formatter, _filters(handler, pickled)
    if type(formatter) is not logging.Formatter:
        return names[0], handler.level, filters, None, None
    return names[0], handler.level, filters, formatter._fmt, formatter.datefmt


def _filters(owner: logging.Filterer, pickled: Callable[[Any], bytes]) -> dict[str, bytes]:
    return _sendable({f"log filter {n}": one for n, one in enumerate(owner.filters)}, pickled)


def _set_logging(given: Mapping[str, Any]) -> None:
    if not given:
        return
    logging.disable(given["disabled"])
    for name, (*told, maker) in given["loggers"].items():
        if maker:
            when_imported({maker: partial(_set_logger, (), name, *told)})
            continue
        added = _set_logger((), name, *told)
        package = name.partition(".")[0]
        if added and name != "root" and package not in sys.modules:  # it can add the same handlers
            when_imported({package: partial(_set_logger, added, name, *told)})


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
    logger = logging.getLogger(name) if name != "root" else logging.root
    for handler in former:
        logger.removeHandler(handler)
    logger.setLevel(level)
    logger.propagate, logger.disabled = propagates, disabled
    if not logger.filters:  # else the user's modules have set up logging
        _add_filters(logger, filters)
    wanted = [] if logger.handlers else [one for one in handlers if _can_write_to(one[0])]
    added = [_made_handler(*told) for told in wanted]
    for handler in added:
        logger.addHandler(handler)
    return added


def _can_write_to(stream: str) -> bool:
    """Whether this is a standard stream, or a file on the script's machine."""
    return stream in _STREAMS or HERE.is_private


def _made_handler(
    stream: str, level: int, filters: Mapping[str, bytes], line: str | None, date: str | None
) -> logging.Handler:
    handler: logging.Handler
    if stream in _STREAMS:
        handler = logging.StreamHandler(getattr(sys, stream))
    else:
        from logging.handlers import WatchedFileHandler  # the script can rename it when it is full

        handler = WatchedFileHandler(stream, encoding="utf-8", delay=True)
    handler.setLevel(level)
    _add_filters(handler, filters)
    if line is not None:
        style = "%" if "%(" in line else "{" if "{" in line else "$"
        handler.setFormatter(logging.Formatter(line, date, style))  # type: ignore[arg-type]
    return handler


def _add_filters(owner: logging.Filterer, filters: Mapping[str, bytes]) -> None:
    for one in _loaded(filters).values():
        owner.addFilter(one)
