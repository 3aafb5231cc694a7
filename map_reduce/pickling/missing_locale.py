"""Makes the functions that need the script's locale fail on a node that does not have it.

Many scripts set a locale that their functions never use, so the job itself still starts. Compiled
code that reads the locale, such as the format type ``n``, cannot be intercepted.
"""

from __future__ import annotations

import functools
import locale
import re
import sys
from collections.abc import Callable
from typing import Any

from map_reduce.errors import FunctionError
from map_reduce.util import hints
from map_reduce.util.user_warnings import warn

_CATEGORIES = ("LC_CTYPE", "LC_COLLATE", "LC_NUMERIC", "LC_MONETARY", "LC_TIME", "LC_MESSAGES")

_LAYOUTS = re.compile(r"%[-_0^#E]*[cxXr]")
_NAMES = re.compile(r"%[-_0^#O]*[aAbBhp]")


class MissingLocaleError(FunctionError):
    """Raised if a function needs a locale that its node does not have. Another node might."""

    _is_unskippable = True


def apply_available_categories(setting: str) -> None:
    """Apply the parts of a locale that this node has, and guard the functions that need others."""
    named = dict(part.partition("=")[::2] for part in setting.split(";")) if "=" in setting else {}
    missing = {}
    for category in _CATEGORIES:
        name = named.get(category, "C") if named else setting
        try:
            locale.setlocale(getattr(locale, category, locale.LC_CTYPE), name)
        except locale.Error:
            missing[category] = name
    for category, name in missing.items():
        guard = functools.partial(_guard, category, name)
        if category == "LC_COLLATE":
            guard("strcoll", "locale", "_locale")
            guard("strxfrm", "locale", "_locale")
        elif category in ("LC_NUMERIC", "LC_MONETARY"):
            guard("localeconv", "locale")
        elif category == "LC_TIME":
            guard("strftime", "time", is_needed=functools.partial(_is_localized, name))
    if missing:
        warn(_describe(setting), of_process=True)


def _describe(name: str) -> str:
    target = hints.describe_target_machines()
    return f"a node does not have the script's locale, {name}. Install it {target}"


def _is_localized(name: str, layout: str = "", *_: object) -> bool:
    """Return whether ``time.strftime`` gives another result in this locale than in the default."""
    frame: Any = sys._getframe()
    while frame is not None:
        # strptime formats all names in advance, whichever ones it needs.
        if frame.f_globals.get("__name__") == "_strptime":
            return False
        frame = frame.f_back
    layout = layout.replace("%%", "")
    has_other_names = not name.startswith(("en_", "C."))
    return bool(_LAYOUTS.search(layout) or (has_other_names and _NAMES.search(layout)))


def _guard(
    category: str,
    name: str,
    function_name: str,
    *modules: str,
    is_needed: Callable[..., bool] = lambda *arguments: True,
) -> None:
    """Replace a function with one that fails, unless user code has since chosen another locale."""
    function = getattr(sys.modules[modules[0]], function_name)
    number = getattr(locale, category)
    fallback = locale.setlocale(number)

    @functools.wraps(function)
    def guarded(*arguments: Any) -> Any:
        if locale.setlocale(number) == fallback and is_needed(*arguments):
            raise MissingLocaleError(f"{modules[0]}.{function_name} is used, but {_describe(name)}")
        return function(*arguments)

    for module in modules:
        setattr(sys.modules[module], function_name, guarded)
