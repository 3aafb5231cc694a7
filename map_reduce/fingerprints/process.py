"""Digests the state that workers inherit from the script's process, if it can affect results."""

from __future__ import annotations

import functools
import os
import sys
import time
from types import ModuleType
from typing import Any

from map_reduce.analysis.bytecode import read_code
from map_reduce.fingerprints.plain import digest_literal
from map_reduce.fingerprints.values import ValueDigester
from map_reduce.fingerprints.walk import Walk
from map_reduce.pickling.ownership import is_user_module
from map_reduce.pickling.process_settings import capture_settings
from map_reduce.shipping import monkeypatches, script
from map_reduce.shipping.used_names import MISSING

VARIABLE_PART = "the environment variable "

_SETTINGS = {
    "digits": "the limit of digits",
    "decimal": "the decimal context",
    "csv": "the field size limit of csv",
    "dialects": "a dialect of csv",
    "locale": "the locale",
    "numpy": "an option of numpy",
    "pandas": "an option of pandas",
    "matplotlib": "an option of matplotlib",
    "django": "a setting of Django",
}

_LOCALIZED_MODULES = ("django.utils", "django.template", "django.forms", "django.contrib.humanize")

_VARIABLE_READERS = frozenset(("environ", "environb", "getenv", "getenvb", "expandvars"))

_ARGUMENT_READERS = frozenset(("argv", "parse_args", "parse_known_args"))

_ASSERTION_USERS = frozenset(("AssertionError", "__debug__"))
"""Names which indicate that code depends on whether assertions are enabled.

The bytecode of the script's functions already shows whether their assertions run. These names
reveal other assertions: those in installed packages, and in modules that only workers import.
"""

_ENCODING_USERS = frozenset(
    (
        *("open", "fdopen", "read_text", "write_text", "TextIOWrapper", "fileinput", "tempfile"),
        *("subprocess", "check_output", "Popen", "popen", "getpreferredencoding"),
        *("configparser", "ConfigParser", "loadtxt", "genfromtxt"),
    )
)


def add_patches(walk: Walk, *, is_inline: bool = False) -> None:
    """Add the script's monkeypatches of installed packages to a walk.

    Args:
        is_inline: whether the functions run in the script, where they also see the changes that are
            not sent to workers.
    """
    patches = dict(monkeypatches.find_script_changes())
    patches.update(monkeypatches.added_frame_methods(walk.words))
    for command in script.running_commands():
        names = walk.words | walk.installed_words
        patches.update(command.find_changes(names))
        unsent = command.find_unsent(names, is_inline=is_inline)
        patches.update(unsent if is_inline else {})
    patches.update(_find_django_changes(walk))
    # The default socket timeout does not affect results.
    patches.pop(("socket", "setdefaulttimeout"), None)
    # An assigned module of the user counts only where code reads it, which keeps 0.10.0's keys.
    patches = {path: value for path, value in patches.items() if not _is_users_module(value)}
    for path in sorted(patches):
        walk.add_patch(path, ("deleted",) if patches[path] is MISSING else patches[path])


def _find_django_changes(walk: Walk) -> dict[tuple[str, ...], Any]:
    """Return the changed Django settings that the walked code refers to.

    The active language and time zone are included if the code uses a part of Django that depends on
    them.
    """
    if not getattr(getattr(sys.modules.get("django.conf"), "settings", None), "configured", False):
        return {}
    from map_reduce.pickling import django_settings

    def select(settings: dict[str, Any]) -> dict[str, Any]:
        named = settings.keys() & walk.words
        return {
            name: settings[name] for name in named if not _is_read_via_script_settings(name, walk)
        }

    changes, containers = map(
        select, (django_settings.find_assigned_settings(), django_settings.find_containers())
    )
    module = django_settings.get_module_name()
    # Ignore DATABASES: Django itself fills it with defaults, and database contents are never part
    # of a fingerprint.
    if module and (candidates := containers.keys() - changes.keys() - {"DATABASES"}):
        imported = _read_django_containers(module) or {}
        # Compare the reprs, because the order and the types of the entries matter too.
        changes |= {
            name: containers[name]
            for name in candidates
            if repr(containers[name]) != repr(imported.get(name))
        }
    if any(name.startswith(_LOCALIZED_MODULES) for name in walk.packages):
        changes |= django_settings.find_active_locale()
    return {("django", name): value for name, value in changes.items()}


@functools.cache
def _read_django_containers(module: str) -> dict[str, Any] | None:
    from map_reduce.pickling.django_settings import read_containers
    from map_reduce.shipping.fresh_import import call_in_new_process

    return call_in_new_process(functools.partial(read_containers, module), module)


def _is_read_via_script_settings(setting: str, walk: Walk) -> bool:
    """Return whether a setting is read only through the script's own ``settings`` global.

    That object is sent by value, so it is already part of the cache key, including the keys of
    existing cached results.
    """
    main = vars(sys.modules["__main__"])
    settings = sys.modules["django.conf"].settings
    copies = {(name, setting) for name, value in [*main.items()] if value is settings}
    reads = [
        namespace is main and any(path[:2] in copies for path in read_code(code).paths)
        for code, namespace in walk.codes
        if setting in read_code(code).words
    ]
    return bool(reads) and all(reads)


def digest_settings() -> dict[str, bytes]:
    """Return fingerprint parts for the time zone, and for each non-default process setting."""
    settings = capture_settings(_digest_option)
    parts = {
        name: ValueDigester().digest(settings[key])
        for key, name in _SETTINGS.items()
        if key in settings
    }
    if errors := [item for item in settings.get("warnings", ()) if item[0] == "error"]:
        parts["a filter of warnings"] = digest_literal(errors)
    parts["the time zone"] = digest_literal((os.environ.get("TZ"), time.tzname, time.timezone))
    return parts


def digest_variables(walk: Walk) -> dict[str, bytes]:
    """Return fingerprint parts for the environment that the walked code depends on.

    If the code reads any environment variables, there is a part for each one that it names. The
    command line and the interpreter flags are included if the code depends on them.
    """
    parts = {}
    if not _VARIABLE_READERS.isdisjoint(walk.words):
        templates = " ".join(word for word in walk.words if "$" in word)
        for name, value in sorted(os.environ.items()):
            if name in walk.words or f"${name}" in templates or f"${{{name}}}" in templates:
                variable = name, walk.without_secrets(value)
                parts[f"{VARIABLE_PART}{name}"] = digest_literal(variable)
    if not _ARGUMENT_READERS.isdisjoint(walk.words):
        parts["the command line"] = digest_literal(sys.argv[1:])
    if not _ENCODING_USERS.isdisjoint(walk.words) and _flags_change_encoding():
        parts["the UTF-8 mode of Python"] = digest_literal(sys.flags.utf8_mode)
    if sys.flags.optimize and not _ASSERTION_USERS.isdisjoint(walk.words):
        parts["the flag -O of Python"] = digest_literal(value=True)
    if sys.flags.optimize > 1 and walk.reads_docstrings:
        parts["the flag -OO of Python"] = digest_literal(value=True)
    return parts


def _flags_change_encoding() -> bool:
    """Return whether the interpreter's flags change the default encoding of ``open``."""
    if "utf8" not in sys._xoptions and not sys.flags.ignore_environment:
        return False
    import codecs
    import locale

    if variable := os.environ.get("PYTHONUTF8"):
        is_on_by_default = variable == "1"
    else:
        is_c_locale = locale.setlocale(locale.LC_CTYPE) in ("C", "POSIX")
        is_on_by_default = is_c_locale or sys.version_info >= (3, 15)
    if bool(sys.flags.utf8_mode) == is_on_by_default:
        return False
    if sys.version_info >= (3, 11):
        encoding = locale.getencoding()
    else:
        encoding = locale.getdefaultlocale()[1] or "ascii"
    return codecs.lookup(encoding).name != "utf-8"


def _digest_option(value: Any) -> bytes:
    walk = Walk()
    walk.add_part("an option", value)
    return digest_literal(sorted(walk.finish().items()))


def _is_users_module(value: object) -> bool:
    return type(value) is ModuleType and is_user_module(value)
