"""Loads the functions that flags such as ``--map`` name."""

from __future__ import annotations

import ast
import builtins
import importlib
import importlib.util
import os
import re
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

from map_reduce import maps, reducers
from map_reduce.cli.expressions import RECORD_NAMES, Inline, Notation, is_lambda, uses_names
from map_reduce.errors import FunctionError, did_you_mean

READY_MADE: dict[str, tuple[ModuleType, tuple[str, ...]]] = {
    "map": (
        maps,
        ("words", "lower_words", "lines", "fields(7)", "matches('error')", "groups('(.)=(.)')"),
    ),
    "reduce": (
        reducers,
        (
            *(
                name
                for name in reducers.__all__
                if isinstance(getattr(reducers, name), reducers.Reducer)
            ),
            *("top(3)", "bottom(3)", "quantile(0.95)", "p95"),
        ),
    ),
    "by": (builtins, ("str",)),
}
"""The module and names of the ready-made functions for each role."""

CALL = re.compile(r"(\w+)\(.*\)", re.DOTALL)
PATTERN = re.compile(r"""^((?:matches|groups)\(\s*(?:pattern\s*=\s*)?)(?=["'])""")
PERCENTILE = re.compile(r"p(100|\d\d?(?:\.\d+)?)")
REFERENCE = re.compile(r"(?!lambda:)(?:.+\.py|[\w.-]+):\w+")

PLAIN = Notation()

PARAMETERS = {
    "reduce": ("key", "values"),
    "combine": ("key", "values"),
    "sort-values": ("value",),
    "by": ("key",),
}
"""The names that an expression has for the arguments, in the roles that get no record."""


def load_functions(
    texts: Mapping[str, str], notation: Notation = PLAIN
) -> dict[str, Callable[..., Any]]:
    """Return the functions of a job, by their roles: see :func:`load_function`.

    Raises:
        FunctionError: as there; or the name is a ready-made map function and also a function in a
            file that another role names, so it is ambiguous.
    """
    functions = {role: load_function(text, role, notation) for role, text in texts.items()}
    name = texts.get("map", "")
    references = (part for text in texts.values() for part in split_reducers(text))
    for source in (text.rpartition(":")[0] for text in references if REFERENCE.fullmatch(text)):
        if name.isidentifier() and hasattr(_module(source), name):
            raise FunctionError(
                f"--map {name!r}: write FILE.py:NAME or MODULE:NAME: {source}:{name} for the one "
                f"in {source}, map_reduce.maps:{name} for the ready-made one"
            )
    return functions


def load_function(text: str, role: str, notation: Notation = PLAIN) -> Callable[..., Any]:
    """Return the function that ``jobs.py:count`` or ``package.module:count`` names, or that of an
    expression or a lambda. For map and reduce it can also be a ready-made one, such as
    ``fields(7)``, ``sum`` or ``top(3)``; for reduce also several, such as ``count,p95``.

    Args:
        notation: how the fields and numbers of the input are written.

    Raises:
        FunctionError: there is no such file, module or name, or loading it failed.
    """
    if role == "reduce" and len(parts := split_reducers(text)) > 1:
        several: Mapping[str, Any] = {part: load_function(part, role) for part in parts}
        combined: Callable[..., Any] = reducers.as_reducer(several)
        return combined
    if role in READY_MADE and (ready := _ready_made(text, role, notation)) is not None:
        return ready
    if REFERENCE.fullmatch(text):
        return _load_reference(text, role)
    if is_lambda(text) or uses_names(text, PARAMETERS.get(role, RECORD_NAMES)):
        return _load_inline(text, role, notation)
    problem = f"--{role} {text!r}: write FILE.py:NAME or MODULE:NAME"
    problem += f", an expression of {', '.join(PARAMETERS.get(role, ('line', 'f', 'row')))}"
    if role in READY_MADE:
        names = READY_MADE[role][1]
        problem += f", or use a ready-made function{did_you_mean(text, names)}: {', '.join(names)}"
    raise FunctionError(problem)


def load_record_function(text: str, flag: str, notation: Notation) -> Callable[[Any], Any]:
    """Return a function of one record: an expression, a lambda, or ``jobs.py:name``.

    Raises as :func:`load_function`.
    """
    if REFERENCE.fullmatch(text):
        return _load_reference(text, flag)
    return _load_inline(text, flag, notation)


def split_reducers(text: str) -> list[str]:
    """Return the reducers in a text such as ``count,top(3)``."""
    if is_lambda(text) or ("," in text and os.path.isfile(text.rpartition(":")[0])):
        return [text]
    parts = [""]
    depth = 0
    for piece in re.findall(r"""'[^']*'|"[^"]*"|.""", text, re.DOTALL):
        depth += (piece in "([{") - (piece in ")]}")
        if piece == "," and not depth:
            parts.append("")
        else:
            parts[-1] += piece
    return [part.strip() for part in parts]


def _load_inline(text: str, role: str, notation: Notation) -> Inline:
    wanted = PARAMETERS.get(role, ("line",))
    function = Inline(text, role, PARAMETERS.get(role, ()), notation)
    allowed = (1, 2) if role == "map" else (len(wanted),)
    if is_lambda(text) and len(function.parameters) not in allowed:
        raise FunctionError(
            f"--{role} {text!r}: the function must start with lambda {', '.join(wanted)}:"
        )
    return function


def _load_reference(text: str, role: str) -> Callable[..., Any]:
    source, _, name = text.rpartition(":")
    try:
        module = _module(source)
    except FunctionError:
        raise
    except Exception as error:  # the user's module can raise anything while it loads
        problem = f"{type(error).__name__}: {error}"
        raise FunctionError(f"--{role} {text!r}: loading {source} failed: {problem}") from error
    try:
        function = getattr(module, name)
    except AttributeError:
        hint = did_you_mean(name, (word for word in vars(module) if not word.startswith("_")))
        raise FunctionError(f"--{role} {text!r}: {source} has no {name!r}{hint}") from None
    if role == "reduce":
        function = reducers.as_reducer(function)
    if not callable(function):
        raise FunctionError(f"--{role} {text!r}: {name} is not a function")
    return function  # type: ignore[no-any-return]


def load_exception(text: str) -> type[BaseException]:
    """Return the class that ``OSError``, ``urllib.error.URLError`` or ``jobs.py:Busy`` names.

    Raises:
        FunctionError: there is no such class of exceptions.
    """
    module, _, name = text.rpartition(".")
    found: object
    if ":" in text or module:
        found = _load_reference(text if ":" in text else f"{module}:{name}", "retry-on")
    else:
        found = getattr(builtins, text, None)
    if not (isinstance(found, type) and issubclass(found, BaseException)):
        raise FunctionError(
            f"--retry-on {text!r}: expected an exception class, such as OSError, "
            "urllib.error.URLError or FILE.py:NAME"
        )
    return found


def _ready_made(text: str, role: str, notation: Notation) -> Callable[..., Any] | None:
    """Return the ready-made function; None if there is none for this name and these arguments."""
    module, names = READY_MADE[role]
    if role == "reduce" and (percentile := PERCENTILE.fullmatch(text)):
        return reducers.quantile(float(f"{percentile[1]}e-2"))
    if text in names and text.isidentifier():
        return getattr(module, text)  # type: ignore[no-any-return]
    call = CALL.fullmatch(text)
    if call is None or call[1] not in {name.partition("(")[0] for name in names if "(" in name}:
        return None
    try:
        # A pattern is a raw string: \b matches the edge of a word, and is no backspace.
        parsed = ast.parse(PATTERN.sub(r"\1r", text), mode="eval").body
        assert isinstance(parsed, ast.Call)
        arguments = [ast.literal_eval(argument) for argument in parsed.args]
        keywords = {str(word.arg): ast.literal_eval(word.value) for word in parsed.keywords}
    except (SyntaxError, ValueError, AssertionError):
        example = next(name for name in names if name.startswith(f"{call[1]}("))
        raise FunctionError(
            f"--{role} {text!r}: write numbers without quotes and strings in quotes, as in "
            f"{example}, and wrap the whole argument in the other kind of quotes for the shell; "
            "for your own function write FILE.py:NAME or MODULE:NAME"
        ) from None
    if call[1] == "fields" and len(arguments) < 2:
        keywords.setdefault("separator", notation.separator)
    if call[1] == "fields" and "number" in keywords:
        keywords.setdefault("decimal", notation.decimal)
    try:
        return getattr(module, call[1])(*arguments, **keywords)  # type: ignore[no-any-return]
    except TypeError as error:
        raise FunctionError(f"--{role} {text!r}: {error}") from None


def _module(source: str) -> ModuleType:
    return _load_file(Path(source)) if source.endswith(".py") else _import(source)


def _import(source: str) -> ModuleType:
    if "" not in sys.path:
        sys.path.insert(0, "")  # modules of the current folder, as with python -m
    return importlib.import_module(source)


def _load_file(path: Path) -> ModuleType:
    """Load a file as one module, even if several functions come from it."""
    name = f"_map_reduce_run_{path.resolve().stem}"
    if name in sys.modules:
        return sys.modules[name]
    if not path.is_file():
        raise FunctionError(f"there is no file {path}")
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise FunctionError(f"{path} cannot be loaded as Python")
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    sys.path.insert(0, str(path.resolve().parent))  # for modules in the same folder
    try:
        spec.loader.exec_module(module)
    except BaseException:  # also sys.exit() in the file: as import does
        del sys.modules[name]
        raise
    return module
