"""Gives workers the settings that Django has in the script.

A worker reads the settings module again, and then gets what the script has changed since: settings,
the active language and time zone, and the databases of a test run. On a cluster, the settings
module can give each node its own values, so only assigned settings are sent, and no secrets.

During tests, a worker either uses the test's database or fails when it connects.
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
from map_reduce.pickling.option_values import PLAIN, decode_options, encode_options
from map_reduce.pickling.ownership import is_user_module
from map_reduce.pickling.unsent import UnsentValueError
from map_reduce.util.environment import looks_secret
from map_reduce.util.redaction import redact

Dumps = Callable[[Any], bytes]

_TIME_ZONES = "django.utils.timezone"
_TRANSLATIONS = "django.utils.translation.trans_real"
_CONNECTIONS = "django.db.backends.base.base"

_ADDRESS_KEYS = ("ENGINE", "NAME", "HOST", "PORT", "USER")


class Changes(NamedTuple):
    """How Django differs in the script from a process that has only read the settings."""

    settings: Mapping[str, Any]
    active: Mapping[str, Any]
    """The result of :func:`find_active`, encoded."""
    test_databases: Mapping[str, Mapping[str, str]]
    """The address of each database of a test run, by its alias."""
    unreachable: Mapping[str, str]
    """Why workers cannot use a database of a test run, by its alias."""


def capture_setup(dumps: Dumps) -> tuple[str, dict[str, Any], bool] | None:
    """Return the name of the settings module, the settings that are not from a module, and whether
    the applications are set up; None if Django has no settings yet. Keys of the cache depend on the
    form of this result."""
    settings = _get_settings()
    if settings is None:
        return None
    values = _split_overrides(settings)[1]
    apps = sys.modules["django.apps"].apps
    if apps.ready:  # so that the user's own applications are sent
        own = [app.models_module or app.module for app in apps.get_app_configs()]
        dumps([module for module in own if is_user_module(module)])
    return get_module_name(), encode_options(values, dumps), apps.ready


def capture_changes(dumps: Dumps, *, private: bool) -> Changes:
    """Return what the script has changed.

    Args:
        private: whether only the user's own workers on this machine get the result.
    """
    settings = _get_settings()
    values = find_assigned()
    if private:  # nothing shows whether a list or a dict was changed in place
        values |= find_containers()
    else:
        values = {name: value for name, value in values.items() if not _has_secret(name, value)}
    databases = settings.DATABASES if _is_testing() else {}
    addresses = {
        alias: {key: str(database[key] or "") for key in _ADDRESS_KEYS if key in database}
        for alias, database in databases.items()
    }
    reasons = {alias: _explain_unreachable(alias, address) for alias, address in addresses.items()}
    return Changes(
        encode_options(values, dumps),
        encode_options(find_active(), dumps),
        addresses,
        {alias: reason for alias, reason in reasons.items() if reason},
    )


def find_assigned() -> dict[str, Any]:
    """Return the settings that were assigned after the settings module was read."""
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
    """Return the settings that are lists or dicts of plain data, without overridden ones."""
    holder, overrides = _split_overrides(_get_settings())
    return {
        name: value
        for name, value in vars(holder).items()
        if name.isupper() and name not in overrides and type(value) in (list, dict)
        if _is_data(value)
    }


def read_containers(module: str) -> dict[str, Any]:
    """Read a settings module in a new process, and return its lists and dicts."""
    os.environ["DJANGO_SETTINGS_MODULE"] = module
    importlib.import_module("django.conf").settings._setup()
    return find_containers()


def find_active() -> dict[str, Any]:
    """Return the language and the time zone of this thread, unless they are the default ones."""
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
    """Return the name of the settings module; "" after ``settings.configure``."""
    return getattr(_split_overrides(_get_settings())[0], "SETTINGS_MODULE", None) or ""


def _get_settings() -> Any:
    settings: Any = getattr(sys.modules.get("django.conf"), "settings", None)
    return settings if settings is not None and settings.configured else None


def _split_overrides(settings: Any) -> tuple[Any, dict[str, Any]]:
    """Return the object that has the values of the settings module, and the values that
    ``configure`` and ``override_settings`` have put over them."""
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
    """Whether a copy of the value is as good as the value itself."""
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
    """Whether Django's test runner or pytest-django has set up its test environment."""
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


def _explain_unreachable(alias: str, address: Mapping[str, str]) -> str:
    """Return why workers cannot use this database as the running test does; "" if they can."""
    connection: Any = getattr(sys.modules["django.db"].connections._connections, alias, None)
    ensure_connection = sys.modules[_CONNECTIONS].BaseDatabaseWrapper.ensure_connection
    if (
        type(getattr(connection, "connect", None)).__name__ == "_DatabaseFailure"
        or getattr(ensure_connection, "__name__", "") == "_blocking_wrapper"  # of pytest-django
    ):
        return "this test does not allow queries to it"  # so it can still be the real one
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
    """Set up Django in a worker. Pickles of earlier releases have no ``changes``."""
    module, values, is_set_up = setup
    settings = importlib.import_module("django.conf").settings
    if module:
        os.environ.setdefault("DJANGO_SETTINGS_MODULE", module)
        changed = {} if changes is None else decode_options(changes.settings)
        for name, value in changed.items():
            if not _is_same(getattr(settings, name, NotImplemented), value):
                setattr(settings, name, value)
        for name, value in decode_options(values).items():
            setattr(settings, name, value)
    else:
        settings.configure(**decode_options(values))
    if changes is not None and changes.test_databases:
        when_imported({_CONNECTIONS: partial(_use_test_databases, changes)})
    if is_set_up:
        django.setup()
    if changes is not None:
        _activate(decode_options(changes.active), settings)


def _use_test_databases(changes: Changes, connections: Any) -> None:
    """Let each connection go to the test's database or fail, whatever the node's settings are."""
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
    """SQLite would create an empty database instead of a missing one."""
    name = address.get("NAME", "")
    is_missing = _is_sqlite(address) and not name.startswith("file:") and not os.path.exists(name)
    return f"this node does not see its file {name}" if is_missing else ""


def _activate(active: Mapping[str, Any], settings: Any) -> None:
    if "time zone" in active:
        zones: Any = importlib.import_module(_TIME_ZONES)
        zones.activate(active["time zone"])
        zones._active = _share_among_threads(zones._active, zones.get_default_timezone)
    if "language" in active:
        translations: Any = importlib.import_module(_TRANSLATIONS)
        language = active["language"]
        translations.activate(language) if language else translations.deactivate_all()
        get_default = partial(translations.translation, settings.LANGUAGE_CODE)
        translations._active = _share_among_threads(translations._active, get_default)


def _share_among_threads(local: Any, get_default: Callable[[], Any]) -> Any:
    """Return a replacement for one of Django's thread-local variables, in which every thread and
    task begins with the value that this thread has."""
    first = local.value

    class InheritedLocal(type(local)):  # type: ignore[misc]
        def __getattr__(self, name: str) -> Any:
            try:
                return super().__getattr__(name)
            except AttributeError:
                if name != "value":
                    raise
                return first

        def __delattr__(self, name: str) -> None:
            setattr(self, name, get_default())

    return InheritedLocal()
