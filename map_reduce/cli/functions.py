"""Loads the functions that are specified with flags such as ``--map``."""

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

BUILT_IN_FUNCTIONS: dict[str, tuple[ModuleType, tuple[str, ...]]] = {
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
"""The module and the names of the built-in functions for each role."""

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
"""The parameter names available in expressions, for roles whose argument is not a record."""


def load_functions(
    texts: Mapping[str, str], notation: Notation = PLAIN
) -> dict[str, Callable[..., Any]]:
    """Load a job's functions with :func:`load_function`, and return them by role.

    Raises:
        FunctionError: a function cannot be loaded, or the name for ``--map`` is ambiguous, because
            it is both a built-in map and a function in a file that another role uses.
    """
    functions = {role: load_function(text, role, notation) for role, text in texts.items()}
    name = texts.get("map", "")
    references = (part for text in texts.values() for part in split_reducers(text))
    for source in (text.rpartition(":")[0] for text in references if REFERENCE.fullmatch(text)):
        if name.isidentifier() and hasattr(_load_module(source), name):
            raise FunctionError(
                f"--map {name!r}: write FILE.py:NAME or MODULE:NAME: {source}:{name} for the one "
                f"in {source}, map_reduce.maps:{name} for the built-in function"
            )
    return functions


def load_function(text: str, role: str, notation: Notation = PLAIN) -> Callable[..., Any]:
    """Load a function from a reference, an expression or a lambda.

    A reference has the form ``jobs.py:count`` or ``package.module:count``. For map and reduce,
    ``text`` can also name a built-in function, such as ``fields(7)``, ``sum`` or ``top(3)``. For
    reduce, it can list several functions, such as ``count,p95``.

    Args:
        notation: the input's field separator and decimal mark.

    Raises:
        FunctionError: the file, module or name does not exist, or loading it failed.
    """
    if role == "reduce" and len(parts := split_reducers(text)) > 1:
        several: Mapping[str, Any] = {part: load_function(part, role) for part in parts}
        combined: Callable[..., Any] = reducers.as_reducer(several)
        return combined
    if (
        role in BUILT_IN_FUNCTIONS
        and (built_in := _load_built_in(text, role, notation)) is not None
    ):
        return built_in
    if REFERENCE.fullmatch(text):
        return _load_reference(text, role)
    if is_lambda(text) or uses_names(text, PARAMETERS.get(role, RECORD_NAMES)):
        return _load_inline(text, role, notation)
    problem = f"--{role} {text!r}: write FILE.py:NAME or MODULE:NAME"
    problem += f", an expression of {', '.join(PARAMETERS.get(role, ('line', 'f', 'row')))}"
    if role in BUILT_IN_FUNCTIONS:
        names = BUILT_IN_FUNCTIONS[role][1]
        problem += f", or use a built-in function{did_you_mean(text, names)}: {', '.join(names)}"
    raise FunctionError(problem)


def load_record_function(text: str, flag: str, notation: Notation) -> Callable[[Any], Any]:
    """Load a function that takes one record, from an expression, a lambda or ``jobs.py:name``.

    Raises the same errors as :func:`load_function`.
    """
    if REFERENCE.fullmatch(text):
        return _load_reference(text, flag)
    return _load_inline(text, flag, notation)


def split_reducers(text: str) -> list[str]:
    """Split a list of reducers such as ``count,top(3)`` at its top-level commas."""
    if is_lambda(text) or ("," in text and os.path.isfile(text.rpartition(":")[0])):
        return [text]
    parts = [""]
    depth = 0
    for token in re.findall(r"""'[^']*'|"[^"]*"|.""", text, re.DOTALL):
        depth += (token in "([{") - (token in ")]}")
        if token == "," and not depth:
            parts.append("")
        else:
            parts[-1] += token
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
        module = _load_module(source)
    except FunctionError:
        raise
    except Exception as error:
        # The user's module can raise any exception during its import.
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
    """Load an exception class, such as ``OSError``, ``urllib.error.URLError`` or ``jobs.py:Busy``.

    Raises:
        FunctionError: there is no such exception class.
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


def _load_built_in(text: str, role: str, notation: Notation) -> Callable[..., Any] | None:
    """Return the built-in function that ``text`` specifies, or None if there is no match."""
    module, names = BUILT_IN_FUNCTIONS[role]
    if role == "reduce" and (percentile := PERCENTILE.fullmatch(text)):
        return reducers.quantile(float(f"{percentile[1]}e-2"))
    if text in names and text.isidentifier():
        return getattr(module, text)  # type: ignore[no-any-return]
    call = CALL.fullmatch(text)
    if call is None or call[1] not in {name.partition("(")[0] for name in names if "(" in name}:
        return None
    try:
        # Parse a regular expression as a raw string, so that \b means a word boundary and not a
        # backspace.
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


def _load_module(source: str) -> ModuleType:
    return _load_file(Path(source)) if source.endswith(".py") else _import(source)


def _import(source: str) -> ModuleType:
    if "" not in sys.path:
        # Find modules in the current folder, as `python -m` does.
        sys.path.insert(0, "")
    return importlib.import_module(source)


def _load_file(path: Path) -> ModuleType:
    """Import a Python file. It is executed only once, even if several functions come from it."""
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
    # Allow the file to import modules from its own folder.
    sys.path.insert(0, str(path.resolve().parent))
    try:
        spec.loader.exec_module(module)
    except BaseException:
        # Unregister the module as a failed import would, even if the file calls sys.exit().
        del sys.modules[name]
        raise
    return module
