"""Determines whether a job's workers can start with pydantic already imported.

User code can patch other modules, change the import path or install a plugin before it imports
pydantic. A job therefore requests pydantic only if its workers would import it anyway before they
run any such code. pydantic imports most of its modules when the first model is defined, so that
definition is the point that a worker must reach.
"""

from __future__ import annotations

import ast
import enum
import functools
import sys
import warnings
from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from map_reduce.analysis.bytecode import ImportStatement
from map_reduce.pickling.ownership import is_user_module
from map_reduce.shipping.installed_imports import (
    NEUTRAL_PACKAGES,
    PREPARATION_MODULE,
    PYDANTIC_MODULES,
    PYDANTIC_PLUGIN_LOADER,
)
from map_reduce.shipping.modules import UsedModules, read_own_source

_PACKAGES = frozenset(
    {"annotated_types", "pydantic", "pydantic_core", "typing_extensions", "typing_inspection"}
)
"""pydantic and its dependencies."""

_HARMLESS_PACKAGES = NEUTRAL_PACKAGES | sys.stdlib_module_names | {"map_reduce"}

_HARMLESS_CALLS = frozenset(
    """
    NewType Path TypeVar auto classmethod dataclass dataclasses.dataclass dataclasses.field
    enum.auto field frozenset getLogger logging.getLogger os.environ.get os.getenv pathlib.Path
    property re.compile staticmethod typing.NewType typing.TypeVar
    """.split()  # noqa: SIM905  a list would take a line for each name
)
"""Functions and decorators that are common at a module's top level, and that patch nothing."""


class _Outcome(enum.Enum):
    """The first relevant event during an import of user modules."""

    NOTHING = enum.auto()
    DEFINES_MODEL = enum.auto()
    RUNS_OTHER_CODE = enum.auto()


class _ClassStatement(NamedTuple):
    name: str
    is_harmless: bool


def select_pydantic_modules(
    used: UsedModules, worker_modules: Iterable[str], private: bool
) -> set[str]:
    """Return the modules of pydantic that can be imported before a job's workers are forked.

    The arguments are those of ``installed_imports.request_configurable``.
    """
    if PREPARATION_MODULE in used.pickled:
        return set()
    # Workers set up Django and rebuild modules without a source before they import user modules.
    if "django" in used.installed or any(map(_is_patched_early, used.patched)):
        return set()
    outcome = _trace_imports([name for name in [*sys.modules] if name in used.own], used.own, set())
    if outcome is _Outcome.DEFINES_MODEL:
        names = PYDANTIC_MODULES & sys.modules.keys()
        # Preloading the loader includes the search for plugins, which depends on the import path.
        # Only an embedded node's fork server has the script's path.
        names -= set() if private else {PYDANTIC_PLUGIN_LOADER}
    elif outcome is _Outcome.NOTHING and _unpickles_model_first(used):
        names = PYDANTIC_MODULES & {"pydantic", *used.pickled, *worker_modules}
        names -= {PYDANTIC_PLUGIN_LOADER}
    else:
        return set()
    return set() if _has_replaced_module() else set(names)


def _is_patched_early(name: str) -> bool:
    return name == "builtins" or is_user_module(sys.modules.get(name))


def _unpickles_model_first(used: UsedModules) -> bool:
    """Return whether workers unpickle a model of the script, with no earlier patch."""
    has_model = "pydantic.main" in used.pickled
    return has_model and not used.patched and used.installed <= NEUTRAL_PACKAGES


def _has_replaced_module() -> bool:
    """Return whether the user has replaced or shadowed a module that pydantic might import."""
    modules = sys.modules.copy()
    if any(getattr(modules[name], "__name__", "") != name for name in _PACKAGES & modules.keys()):
        return True
    loaded = (_PACKAGES | sys.stdlib_module_names) & modules.keys()
    return any(is_user_module(modules[name]) for name in loaded)


def _trace_imports(names: Iterable[str], own: Collection[str], seen: set[str]) -> _Outcome:
    """Follow the imports of these modules, in the order in which a worker runs them."""
    for name in names:
        parts = name.split(".")
        for count in range(1, len(parts) + 1):
            outcome = _trace_module(".".join(parts[:count]), own, seen)
            if outcome is not _Outcome.NOTHING:
                return outcome
    return _Outcome.NOTHING


def _trace_module(name: str, own: Collection[str], seen: set[str]) -> _Outcome:
    if name in seen:
        return _Outcome.NOTHING
    seen.add(name)
    if name not in own:
        # A dotted name has a parent that was checked earlier, and can also be a mere attribute.
        is_harmless = "." in name or name in _HARMLESS_PACKAGES
        return _Outcome.NOTHING if is_harmless else _Outcome.RUNS_OTHER_CODE
    module = sys.modules.get(name)
    source = read_own_source(name)
    if module is None or (not source and _has_compiled_code(module)):
        return _Outcome.RUNS_OTHER_CODE
    for step in _list_steps(source or ""):
        if isinstance(step, ImportStatement):
            outcome = _trace_imports(step.modules(module.__package__ or ""), own, seen)
            if outcome is not _Outcome.NOTHING:
                return outcome
        elif step is not None and _is_built_model(vars(module).get(step.name)):
            return _Outcome.DEFINES_MODEL
        elif step is None or not step.is_harmless:
            return _Outcome.RUNS_OTHER_CODE
    return _Outcome.NOTHING


def _has_compiled_code(module: object) -> bool:
    return str(getattr(module, "__file__", "")).endswith(".pyc")


def _is_built_model(value: object) -> bool:
    """Return whether a value is a pydantic model whose definition builds its validator."""
    is_model = type(value).__module__ in ("pydantic._internal._model_construction", "pydantic.main")
    return is_model and not getattr(value, "model_config", {}).get("defer_build")


@functools.lru_cache(maxsize=256)
def _list_steps(source: str) -> tuple[ImportStatement | _ClassStatement | None, ...]:
    """Return a module's imports and classes in order, with None for any code that could patch."""
    with warnings.catch_warnings():
        # The script has already shown the warnings about this source.
        warnings.simplefilter("ignore")
        try:
            statements = ast.parse(source).body
        except (SyntaxError, ValueError, RecursionError):
            return (None,)
    return tuple(step for statement in statements for step in _describe(statement))


def _describe(statement: ast.stmt) -> Iterator[ImportStatement | _ClassStatement | None]:
    if isinstance(statement, ast.Import):
        yield from (ImportStatement(0, alias.name, ()) for alias in statement.names)
    elif isinstance(statement, ast.ImportFrom):
        names = tuple(alias.name for alias in statement.names)
        yield ImportStatement(statement.level, statement.module or "", names)
    elif isinstance(statement, ast.ClassDef):
        yield _ClassStatement(statement.name, _is_harmless(statement))
    elif not _is_harmless(statement):
        yield None


def _is_harmless(statement: ast.stmt) -> bool:
    """Return whether a statement only binds names, and calls no unknown function."""
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef):
        is_hook = statement.name == "__init_subclass__"
        return not is_hook and _has_harmless_calls([statement.args], statement.decorator_list)
    if isinstance(statement, ast.ClassDef):
        if statement.keywords or not all(map(_is_harmless, statement.body)):
            return False
        return _has_harmless_calls(statement.bases, statement.decorator_list)
    if isinstance(statement, ast.If):
        is_skipped = ast.unparse(statement.test) in ("TYPE_CHECKING", "typing.TYPE_CHECKING")
        return is_skipped and not statement.orelse
    is_simple = isinstance(statement, ast.Assign | ast.AnnAssign | ast.Expr | ast.Pass)
    changes_object = any(
        isinstance(node, ast.Attribute | ast.Subscript) and isinstance(node.ctx, ast.Store)
        for node in ast.walk(statement)
    )
    return is_simple and not changes_object and _has_harmless_calls([statement], [])


def _has_harmless_calls(nodes: Iterable[ast.AST], decorators: list[ast.expr]) -> bool:
    """Return whether all decorators, and all functions that the nodes call, are harmless."""
    parts = [part for node in (*nodes, *decorators) for part in ast.walk(node)]
    called = [part.func for part in parts if isinstance(part, ast.Call)]
    called += [decorator for decorator in decorators if not isinstance(decorator, ast.Call)]
    return all(ast.unparse(function) in _HARMLESS_CALLS for function in called)
