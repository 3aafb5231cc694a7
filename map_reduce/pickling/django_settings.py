"""Copies the script's Django configuration to the workers.

A worker imports the settings module itself, and then applies the script's later changes: settings,
the active language and time zone, and the databases of a test run. On a cluster, the settings
module can produce different values on each node. So only explicitly assigned settings are sent
there, and secrets are omitted. A value that cannot be sent is replaced by an ``UnsentValue``.

During tests, a worker either uses the test database or fails when it tries to connect.
"""

from __future__ import annotations

import importlib
import os
import pathlib
import sys
import types
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

from map_reduce.pickling.import_hooks import when_imported
from map_reduce.pickling.option_values import PLAIN, decode_option, decode_options, encode_options
from map_reduce.pickling.ownership import is_user_module
from map_reduce.pickling.unsent import UnsentValue, UnsentValueError
from map_reduce.util.environment import looks_secret
from map_reduce.util.redaction import redact

Dumps = Callable[[Any], bytes]

_TIME_ZONES = "django.utils.timezone"
_TRANSLATIONS = "django.utils.translation.trans_real"
_CONNECTIONS = "django.db.backends.base.base"

_LOGGING = "LOGGING"
"""This setting gets no placeholder, because it affects no result, and ``django.setup`` uses it."""

_CONNECTION_KEYS = ("ENGINE", "NAME", "HOST", "PORT", "USER")


class Changes(NamedTuple):
    """The differences between the script's Django state and a freshly loaded settings module."""

    settings: Mapping[str, Any]
    active: Mapping[str, Any]
    """The active language and time zone (:func:`find_active_locale`), encoded for sending."""
    test_databases: Mapping[str, Mapping[str, str]]
    """The connection parameters of each test database, by alias."""
    unreachable: Mapping[str, str]
    """Maps the alias of each test database that workers cannot use to the reason."""


def capture_setup(dumps: Dumps) -> tuple[str, dict[str, Any], bool] | None:
    """Return the data needed to set up Django, or None if Django is not configured yet.

    The result consists of the settings module's name, the settings that do not come from a module,
    and whether the apps are loaded. Cache keys depend on its format.
    """
    settings = _get_settings()
    if settings is None:
        return None
    values = _split_overrides(settings)[1]
    apps = sys.modules["django.apps"].apps
    if apps.ready:
        # Pickling the user's apps causes their modules to be sent with the job.
        app_modules = [app.models_module or app.module for app in apps.get_app_configs()]
        dumps([module for module in app_modules if is_user_module(module)])
    return get_module_name(), _encode(values, dumps), apps.ready


def capture_changes(dumps: Dumps, *, private: bool) -> Changes:
    """Return the script's changes to Django's settings, language, time zone and databases.

    Args:
        private: whether the result is sent only to the user's own workers on this machine.
    """
    settings = _get_settings()
    values = find_assigned_settings()
    if private:
        # In-place changes to lists and dicts cannot be detected, so send all of them.
        values |= find_containers()
    else:
        values = {name: value for name, value in values.items() if not _has_secret(name, value)}
    databases = settings.DATABASES if _is_testing() else {}
    addresses = {
        alias: {key: str(database[key] or "") for key in _CONNECTION_KEYS if key in database}
        for alias, database in databases.items()
    }
    reasons = {alias: _explain_unreachable(alias, address) for alias, address in addresses.items()}
    return Changes(
        _encode(values, dumps),
        _encode(find_active_locale(), dumps),
        addresses,
        {alias: reason for alias, reason in reasons.items() if reason},
    )


def _encode(values: Mapping[str, Any], dumps: Dumps) -> dict[str, Any]:
    """Encode values for sending. None represents a value that cannot be pickled."""
    encoded = encode_options(values, dumps)
    return {name: encoded.get(name) for name in values if name in encoded or name != _LOGGING}


def _decode(encoded: Mapping[str, Any]) -> dict[str, Any]:
    """Decode values in a worker, with a placeholder for each one that is not available."""
    values: dict[str, Any] = {}
    for name, value in encoded.items():
        if name == _LOGGING:
            values |= decode_options({name: value})
        elif value is None:
            values[name] = _make_placeholder(name, "it cannot be pickled")
        else:
            values[name] = decode_option(value, partial(_make_placeholder, name))
    return values


def _make_placeholder(name: str, reason: str) -> UnsentValue:
    advice = "Create the value in a settings module, or inside the function"
    return UnsentValue(f"Django's {name}", reason, advice)


def find_assigned_settings() -> dict[str, Any]:
    """Return the Django settings that were assigned after the settings module was loaded."""
    holder, overrides = _split_overrides(_get_settings())
    module = sys.modules.get(get_module_name())
    if module is None:
        return {}
    original = vars(sys.modules["django.conf.global_settings"]) | vars(module)
    return {
        name: value
        for name, value in vars(holder).items()
        if name.isupper() and name != "SETTINGS_MODULE" and name not in overrides
        if name not in original or not _is_same(value, original[name])
    }


def find_containers() -> dict[str, Any]:
    """Return the Django settings that are lists or dicts of plain data and are not overridden."""
    holder, overrides = _split_overrides(_get_settings())
    return {
        name: value
        for name, value in vars(holder).items()
        if name.isupper() and name not in overrides and type(value) in (list, dict)
        if _is_data(value)
    }


def read_containers(module: str) -> dict[str, Any]:
    """Load a settings module and return its lists and dicts. Must run in a fresh process."""
    os.environ["DJANGO_SETTINGS_MODULE"] = module
    importlib.import_module("django.conf").settings._setup()
    return find_containers()


def find_active_locale() -> dict[str, Any]:
    """Return the current thread's Django language and time zone, omitting default values."""
    settings = _get_settings()
    active = {}
    if (translations := sys.modules.get(_TRANSLATIONS)) is not None:
        language = translations.get_language()
        if str(language).lower() != settings.LANGUAGE_CODE.lower():
            active["language"] = language
    zones: Any = sys.modules.get(_TIME_ZONES)
    zone = getattr(getattr(zones, "_active", None), "value", None)
    if zone is not None and str(zone) != settings.TIME_ZONE:
        active["time zone"] = zone
    return active


def get_module_name() -> str:
    """Return the name of Django's settings module, or "" if ``settings.configure`` was used."""
    return getattr(_split_overrides(_get_settings())[0], "SETTINGS_MODULE", None) or ""


def _get_settings() -> Any:
    settings: Any = getattr(sys.modules.get("django.conf"), "settings", None)
    return settings if settings is not None and settings.configured else None


def _split_overrides(settings: Any) -> tuple[Any, dict[str, Any]]:
    """Return Django's underlying settings object, and the overrides that are layered on top.

    The overrides come from ``configure`` and ``override_settings``.
    """
    holder = settings._wrapped
    values: dict[str, Any] = {}
    while hasattr(holder, "default_settings"):
        values = {name: value for name, value in vars(holder).items() if name.isupper()} | values
        holder = holder.default_settings
    return holder, values


def _is_same(first: Any, second: Any) -> bool:
    if first is second:
        return True
    return type(first) is type(second) and _is_data(first) and _is_data(second) and first == second


def _is_data(value: Any) -> bool:
    """Return whether a value is plain data, which a copy can safely replace."""
    if type(value) is dict:
        return all(map(_is_data, value.items()))
    if type(value) in (list, tuple):
        return all(map(_is_data, value))
    return value is None or type(value) in PLAIN or issubclass(type(value), pathlib.PurePath)


def _has_secret(name: Any, value: Any) -> bool:
    if type(name) is str and looks_secret(name):
        return True
    if type(value) is dict:
        return any(_has_secret(*entry) for entry in value.items())
    if type(value) in (list, tuple):
        return any(_has_secret(None, item) for item in value)
    return type(value) is str and redact(value) != value


def _is_testing() -> bool:
    """Return whether Django's test runner or pytest-django has set up a test environment."""
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


def _explain_unreachable(alias: str, address: Mapping[str, str]) -> str:
    """Return the reason why workers cannot use a test database, or "" if they can."""
    connection: Any = getattr(sys.modules["django.db"].connections._connections, alias, None)
    ensure_connection = sys.modules[_CONNECTIONS].BaseDatabaseWrapper.ensure_connection
    # Django and pytest-django each block queries in their own way. If they do, the settings can
    # still point to the production database.
    if (
        type(getattr(connection, "connect", None)).__name__ == "_DatabaseFailure"
        or getattr(ensure_connection, "__name__", "") == "_blocking_wrapper"
    ):
        return "this test does not allow queries to it"
    name = address.get("NAME", "")
    if _is_sqlite(address) and (name == ":memory:" or "mode=memory" in name):
        return "it is in the memory of the test's process"
    if getattr(connection, "in_atomic_block", False):
        return "the test runs in a transaction, which other processes cannot join"
    return ""


def _is_sqlite(address: Mapping[str, str]) -> bool:
    return address.get("ENGINE", "").endswith(("sqlite3", "spatialite"))


def set_up(
    setup: tuple[str, Mapping[str, Any], bool], changes: Changes | None, django: types.ModuleType
) -> None:
    """Set up Django in a worker. ``changes`` is None if the script has not configured Django."""
    module, values, is_set_up = setup
    settings = importlib.import_module("django.conf").settings
    if module:
        os.environ.setdefault("DJANGO_SETTINGS_MODULE", module)
        changed = {} if changes is None else _decode(changes.settings)
        for name, value in changed.items():
            if not _is_same(getattr(settings, name, NotImplemented), value):
                setattr(settings, name, value)
        for name, value in _decode(values).items():
            setattr(settings, name, value)
    else:
        settings.configure(**_decode(values))
    if changes is not None and changes.test_databases:
        when_imported({_CONNECTIONS: partial(_use_test_databases, changes)})
    if is_set_up:
        django.setup()
    if changes is not None:
        _activate(_decode(changes.active), settings)


def _use_test_databases(changes: Changes, connections: Any) -> None:
    """Patch Django to connect to the test databases or fail, regardless of the node's settings."""
    connect = connections.BaseDatabaseWrapper.connect

    def connect_to_test_database(self: Any) -> None:
        address = changes.test_databases.get(self.alias)
        if address is None:
            reason = "the test has no such database"
        elif address.get("ENGINE") != self.settings_dict["ENGINE"]:
            reason = "the settings on this node name a different engine"
        else:
            reason = changes.unreachable.get(self.alias) or _explain_missing_file(address)
        if address is None or reason:
            raise UnsentValueError(
                f"a worker cannot use the database {self.alias!r} of this Django test, because "
                f'{reason}. Use ServerInterface("inline") in the test: it calls your functions in '
                "the test's own process"
            )
        self.settings_dict.update(address)
        connect(self)

    connections.BaseDatabaseWrapper.connect = connect_to_test_database


def _explain_missing_file(address: Mapping[str, str]) -> str:
    """Return an error message if a SQLite database file is missing, or "" otherwise.

    Without this check, SQLite would silently create an empty database.
    """
    name = address.get("NAME", "")
    is_missing = _is_sqlite(address) and not name.startswith("file:") and not os.path.exists(name)
    return f"this node does not see its file {name}" if is_missing else ""


def _activate(active: Mapping[str, Any], settings: Any) -> None:
    if "time zone" in active:
        zones: Any = importlib.import_module(_TIME_ZONES)
        # Unlike activate(), this does not inspect the value, which can be a placeholder.
        zones._active.value = active["time zone"]
        zones._active = _share_among_threads(zones._active, zones.get_default_timezone)
    if "language" in active:
        translations: Any = importlib.import_module(_TRANSLATIONS)
        language = active["language"]
        if language:
            translations.activate(language)
        else:
            translations.deactivate_all()
        get_default = partial(translations.translation, settings.LANGUAGE_CODE)
        translations._active = _share_among_threads(translations._active, get_default)


def _share_among_threads(local: Any, get_default: Callable[[], Any]) -> Any:
    """Return a Django thread-local in which all threads and tasks inherit this thread's value."""
    initial = local.value

    class InheritedLocal(type(local)):  # type: ignore[misc]
        def __getattr__(self, name: str) -> Any:
            try:
                return super().__getattr__(name)
            except AttributeError:
                if name != "value":
                    raise
                return initial

        def __delattr__(self, name: str) -> None:
            setattr(self, name, get_default())

    return InheritedLocal()
