"""Copies the script's process-wide settings that affect results to the worker processes.

These settings are copied: ``sys.argv``; import path entries that the node is missing, which are
searched last; the recursion limit; the digit limit for converting ints to strings; the decimal
context; ``csv.field_size_limit`` and the ``csv`` dialects; the locale; warning filters; NumPy's
error handling and print options; the options of pandas and matplotlib; PyTorch's modes and
precision (``torch_settings.py``); Django's settings; and the logging configuration
(``log_settings.py``). Only modules that the script has imported are checked.

The state of ``random`` and of NumPy's global generator is not copied, even if the script has seeded
them. All workers would draw the same numbers, so a simulation split into twelve tasks would be the
same simulation twelve times. For the same reason, a worker discards any seed that a module sets on
import, and reseeds generators in global variables and unseeded copies. ``Options(seed=)`` seeds the
generators per item instead (``execution/seeding/seeders.py``).
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import sys
import warnings
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from map_reduce.pickling.import_hooks import when_imported
from map_reduce.util.environment import import_path

LIBRARY_FRAMES_MAX = 100
"""Maximum number of stack frames that this library adds below a user function in a worker."""

_RECURSION_LIMIT = 1000
_CSV_FIELD_MAX = 131072
_DEFAULT_WARNINGS = (
    ("default", "", "builtins", "DeprecationWarning", "__main__", 0),
    ("ignore", "", "builtins", "DeprecationWarning", "", 0),
    ("ignore", "", "builtins", "PendingDeprecationWarning", "", 0),
    ("ignore", "", "builtins", "ImportWarning", "", 0),
    ("ignore", "", "builtins", "ResourceWarning", "", 0),
)

_DEFAULT_DECIMAL = (
    *(28, "ROUND_HALF_EVEN", -999999, 999999, 1, 0),
    ("DivisionByZero", "InvalidOperation", "Overflow"),
)

_DEFAULT_DIALECTS = ("excel", "excel-tab", "unix")

_DIALECT_OPTIONS = (
    *("delimiter", "doublequote", "escapechar", "lineterminator"),
    *("quotechar", "quoting", "skipinitialspace", "strict"),
)


_DEFAULT_NUMPY = (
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

_COLORMAP = "image.cmap"

Setting = tuple[str, Callable[..., Any], Any, Callable[[Any], None]]

_SLOW_MODULES = ("numpy", "pandas", "matplotlib", "torch")
"""Modules that are slow to import, so their settings are applied only if they get imported."""

_torch_thread_settings: dict[str, Any] = {}
"""The script's settings that PyTorch keeps separately for each thread."""


def _pickle_standalone(value: Any) -> bytes:
    from map_reduce.pickling import pickler

    return pickler.dump_bytes(value, pickler.Pickler)


def capture_settings(
    dumps: Callable[[Any], bytes] = _pickle_standalone, *, private: bool = False
) -> dict[str, Any]:
    """Return this process's settings as plain data, omitting those that have their default value.

    Args:
        dumps: pickles functions and filters, and records the modules that they require.
        private: whether the workers belong to this process, and forward their log records to it.
    """
    settings: dict[str, Any] = {
        "argv": [str(argument) for argument in sys.argv],
        "path": import_path(),
        "logging": {},
    }
    if _is_logging_configured():
        from map_reduce.pickling.log_settings import get_logging_settings

        settings["logging"] = get_logging_settings(dumps, forwards=private)
    if "django.conf" in sys.modules:
        from map_reduce.pickling import django_settings

        if (django := django_settings.capture_setup(dumps)) is not None:
            settings["django"] = django
    for name, (module, getter, default, _) in _SETTINGS.items():
        value = getter(dumps) if module in _SLOW_MODULES else getter()
        if value != default:
            settings[name] = value
    return settings


def _is_logging_configured() -> bool:
    """Return whether the ``logging`` configuration differs from the default."""
    if (logging := sys.modules.get("logging")) is None:
        return False
    root = logging.root
    return bool(root.manager.disable) or any(
        logger.level != (logging.WARNING if logger is root else logging.NOTSET)
        or any((logger.handlers, logger.filters, logger.disabled, not logger.propagate))
        for logger in [root, *root.manager.loggerDict.values()]
        if isinstance(logger, logging.Logger)
    )


def share_files() -> dict[str, str]:
    """Prepare the script's logs and memmaps for writes by workers; see ``script_files.py``."""
    handlers: list[Any] = []
    if (logging := sys.modules.get("logging")) is not None:
        loggers = [logging.root, *logging.root.manager.loggerDict.values()]
        handlers = [handler for logger in loggers for handler in getattr(logger, "handlers", ())]
    if not handlers and "numpy" not in sys.modules:
        return {}
    # Imported lazily, because few jobs need it.
    from map_reduce.pickling import script_files

    return script_files.share_files(handlers)


def protect_shared_files(settings: Mapping[str, Any]) -> contextlib.AbstractContextManager[None]:
    """Return a context manager that stops imports from truncating the script's logs and memmaps."""
    if (files := settings.get("files")) is None:
        return contextlib.nullcontext()
    from map_reduce.pickling import script_files

    return script_files.prevent_truncation(files)


def apply_early_settings(settings: Mapping[str, Any]) -> None:
    """Apply ``sys.argv`` and the import path, which the user's modules can read on import."""
    sys.argv[:] = settings["argv"]
    sys.path += [entry for entry in settings["path"] if entry not in sys.path]


def prepare_django(settings: Mapping[str, Any]) -> None:
    """Apply the script's Django setup as soon as Django is imported.

    Models cannot be defined until Django has been set up.
    """
    if (setup := settings.get("django")) is not None:
        from map_reduce.pickling import django_settings

        changes = settings.get("django_changes")
        when_imported({"django": partial(django_settings.set_up, setup, changes)})


def apply_remaining_settings(settings: Mapping[str, Any]) -> None:
    """Apply the settings not covered by :func:`apply_early_settings`, overriding any imports."""
    _torch_thread_settings.clear()
    if "torch" in settings:
        from map_reduce.pickling.torch_settings import select_thread_settings

        _torch_thread_settings.update(select_thread_settings(settings["torch"]))
    # A later import could set these only in its own thread. A node without PyTorch needs none.
    if _torch_thread_settings:
        with contextlib.suppress(ImportError):
            importlib.import_module("torch")
    for name, (module, _, default, _) in _SETTINGS.items():
        apply = functools.partial(_apply_setting, name, settings.get(name, default))
        if module in sys.modules:
            apply()
        elif name in settings and module in _SLOW_MODULES:
            when_imported({module: apply})
        elif name in settings:
            apply()
    if settings["logging"]:
        from map_reduce.pickling.log_settings import apply_logging_settings

        apply_logging_settings(settings["logging"])
    # This library has to compare keys of arbitrary types, including str with bytes.
    if sys.flags.bytes_warning:
        warnings.filterwarnings("ignore", category=BytesWarning, module=r"map_reduce\.")


def prepare_thread() -> None:
    """Apply the script's settings in a worker's new thread that calls the user's functions."""
    if _torch_thread_settings and "torch" in sys.modules:
        from map_reduce.pickling import torch_settings

        torch_settings.apply(_torch_thread_settings, is_new_thread=True)


def _apply_setting(name: str, wanted: Any, _: object = None) -> None:
    _, getter, _, setter = _SETTINGS[name]
    if getter() != wanted:
        setter(wanted)


@contextlib.contextmanager
def preserve_randomness(*, has_run_user_code: bool = False) -> Iterator[None]:
    """Restore or reseed the global random generators on exit, because imports can seed them."""
    random = sys.modules.get("random")
    state = None if random is None else random.getstate()
    numpy_random = sys.modules.get("numpy.random") if has_run_user_code else None
    numpy_state = None if numpy_random is None else numpy_random.get_state()
    try:
        yield
    finally:
        if (random := sys.modules.get("random")) is not None:
            if state is None:
                random.seed()
            else:
                random.setstate(state)
        if (numpy_random := sys.modules.get("numpy.random")) is not None:
            if numpy_state is None:
                numpy_random.seed()
            else:
                numpy_random.set_state(numpy_state)


def _get_decimal_contexts() -> tuple[Any, ...] | None:
    if "decimal" not in sys.modules:
        return None
    import decimal

    contexts = decimal.getcontext(), decimal.DefaultContext
    setting = tuple(_describe_context(context) for context in contexts)
    return None if setting == (_DEFAULT_DECIMAL, _DEFAULT_DECIMAL) else setting


def _describe_context(context: Any) -> tuple[Any, ...]:
    traps = sorted(signal.__name__ for signal, trapped in context.traps.items() if trapped)
    plain = context.prec, context.rounding, context.Emin, context.Emax
    return (*plain, context.capitals, context.clamp, tuple(traps))


def _set_decimal_contexts(setting: tuple[Any, ...] | None) -> None:
    import decimal

    make: Callable[..., decimal.Context] = decimal.Context
    current, default = (
        make(*plain, flags=[], traps=[getattr(decimal, name) for name in traps])
        for *plain, traps in setting or (_DEFAULT_DECIMAL, _DEFAULT_DECIMAL)
    )
    decimal.setcontext(current)
    for name in ("prec", "rounding", "Emin", "Emax", "capitals", "clamp", "traps"):
        setattr(decimal.DefaultContext, name, getattr(default, name))


def _get_csv() -> int:
    csv = sys.modules.get("csv")
    return _CSV_FIELD_MAX if csv is None else csv.field_size_limit()


def _set_csv(limit: int) -> None:
    import csv

    csv.field_size_limit(limit)


def _get_dialects() -> dict[str, dict[str, Any]]:
    """Return the custom CSV dialects, each as keyword arguments for ``csv.register_dialect``."""
    csv: Any = sys.modules.get("csv")
    names = () if csv is None else csv.list_dialects()
    return {
        name: {part: getattr(csv.get_dialect(name), part) for part in _DIALECT_OPTIONS}
        for name in names
        if name not in _DEFAULT_DIALECTS
    }


def _set_dialects(dialects: dict[str, dict[str, Any]]) -> None:
    import csv

    for name, options in dialects.items():
        csv.register_dialect(name, **options)


def _get_int_digit_limit() -> int:
    return sys.get_int_max_str_digits() if hasattr(sys, "get_int_max_str_digits") else 0


def _get_locale() -> str:
    """Return the process's locale, or "" if none has been set."""
    locale = sys.modules.get("locale")
    if locale is None:
        return ""
    setting: str = locale.setlocale(locale.LC_ALL)
    parts = [part.partition("=") for part in setting.split(";")]
    unset = all(value == "C" for name, _, value in parts if name != "LC_CTYPE")
    return "" if unset else setting


def _set_locale(setting: str) -> None:
    import locale

    try:
        locale.setlocale(locale.LC_ALL, setting or "C")
    except locale.Error:
        from map_reduce.pickling.missing_locale import apply_available_categories

        apply_available_categories(setting)


def _get_numpy(dumps: Callable[[Any], bytes] = _pickle_standalone) -> tuple[Any, Any] | None:
    """Return NumPy's floating-point error handling and print options, or None for the defaults."""
    numpy = sys.modules.get("numpy")
    # The attribute is missing while NumPy is still being imported.
    if numpy is None or not hasattr(numpy, "get_printoptions"):
        return None
    from map_reduce.pickling.option_values import encode_options

    options = {k: v for k, v in numpy.get_printoptions().items() if v is not None}
    setting = numpy.geterr(), encode_options(options, dumps)
    return None if setting == _DEFAULT_NUMPY else setting


def _set_numpy(setting: tuple[Any, Any] | None) -> None:
    from map_reduce.pickling.option_values import decode_options

    numpy: Any = sys.modules["numpy"]
    errors, options = setting or _DEFAULT_NUMPY
    numpy.seterr(**errors)
    numpy.set_printoptions(**decode_options(options))


def _get_matplotlib(dumps: Callable[[Any], bytes] = _pickle_standalone) -> dict[str, Any]:
    """Return the matplotlib ``rcParams`` that differ from their defaults."""
    matplotlib: Any = sys.modules.get("matplotlib")
    # The attribute is missing unless matplotlib has been fully imported.
    if not hasattr(matplotlib, "rcParamsDefault"):
        return {}
    from map_reduce.pickling.option_values import encode_options

    names = matplotlib.rcParams.keys() - {"backend", "backend_fallback"}
    defaults = matplotlib.rcParamsDefault
    current = matplotlib.rcParams
    changed = {name: value for name in names if (value := current[name]) != defaults.get(name)}
    # Send the colormap itself, because its name might be registered by another package, such as
    # seaborn.
    if _COLORMAP in changed:
        changed[_COLORMAP] = matplotlib.colormaps.get_cmap(changed[_COLORMAP])
    return encode_options(changed, dumps)


def _set_matplotlib(setting: dict[str, Any]) -> None:
    from map_reduce.pickling.option_values import decode_options

    matplotlib: Any = sys.modules["matplotlib"]
    for name, value in decode_options(setting).items():
        if name == _COLORMAP:
            if value.name not in matplotlib.colormaps:
                matplotlib.colormaps.register(value)
            value = value.name
        matplotlib.rcParams[name] = value


def _get_pandas(dumps: Callable[[Any], bytes] = _pickle_standalone) -> dict[str, Any]:
    """Return the pandas options that differ from their defaults."""
    config = sys.modules.get("pandas._config.config")
    known = getattr(config, "_registered_options", {})
    if not known:
        return {}
    from map_reduce.pickling.option_values import PLAIN, encode_options

    options: dict[str, Any] = {}
    for name, option in [*known.items()]:
        value = getattr(config, "_global_config", {})
        for part in name.split("."):
            value = value[part]
        # Callable options are formatters, such as display.float_format.
        if callable(value):
            options |= encode_options({name: value}, dumps)
        elif type(value) in (*PLAIN, type(None)) and value != option.defval:
            options[name] = value
    return options


def _set_pandas(setting: dict[str, Any]) -> None:
    from map_reduce.pickling.option_values import decode_options

    pandas: Any = sys.modules["pandas"]
    for name, value in decode_options(setting).items():
        pandas.set_option(name, value)


def capture_torch_settings(_: object = None) -> dict[str, Any]:
    """Return the PyTorch settings that differ from their defaults."""
    if not hasattr(sys.modules.get("torch"), "backends"):
        return {}
    from map_reduce.pickling import torch_settings

    return torch_settings.capture()


def _set_torch(setting: dict[str, Any]) -> None:
    from map_reduce.pickling import torch_settings

    torch_settings.apply(setting)


def _get_warnings() -> tuple[tuple[Any, ...], ...]:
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


def set_warnings(filters: tuple[tuple[Any, ...], ...]) -> None:
    """Replace the warning filters, omitting those whose category has not been imported."""
    warnings.resetwarnings()
    for action, message, category_module, name, module, line in reversed(filters):
        if category_module != "builtins" and category_module not in sys.modules:
            continue
        category = getattr(importlib.import_module(category_module), name, None)
        # A category that the script itself defines might not exist in this process.
        if category is None:
            continue
        if message or module:
            warnings.filterwarnings(action, message, category, module, line)
        else:
            warnings.simplefilter(action, category, line)


_SETTINGS: Mapping[str, Setting] = {
    "recursion": (
        "sys",
        sys.getrecursionlimit,
        _RECURSION_LIMIT,
        lambda limit: sys.setrecursionlimit(limit + LIBRARY_FRAMES_MAX),
    ),
    "digits": (
        "sys",
        _get_int_digit_limit,
        4300,
        lambda digits: sys.set_int_max_str_digits(digits),
    ),
    "decimal": ("decimal", _get_decimal_contexts, None, _set_decimal_contexts),
    "csv": ("csv", _get_csv, _CSV_FIELD_MAX, _set_csv),
    "locale": ("locale", _get_locale, "", _set_locale),
    "dialects": ("csv", _get_dialects, {}, _set_dialects),
    "numpy": ("numpy", _get_numpy, None, _set_numpy),
    "pandas": ("pandas", _get_pandas, {}, _set_pandas),
    "matplotlib": ("matplotlib", _get_matplotlib, {}, _set_matplotlib),
    "torch": ("torch", capture_torch_settings, {}, _set_torch),
    "warnings": ("warnings", _get_warnings, _DEFAULT_WARNINGS, set_warnings),
}
"""Maps the name of each setting to its module, getter, default value and setter."""
