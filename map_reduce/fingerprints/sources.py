"""Digests the syntax trees of the user's modules, whose code runs when workers import them.

The walk (``walk.py``) covers the functions that a job can call, and the variables that they read.
The syntax trees add the other effects of an import, and the modules that only workers import. A
function that no other code refers to is omitted, so that editing ``reduce`` does not invalidate a
``map`` in the same module.
"""

from __future__ import annotations

import ast
import functools
import marshal
import sys
import zlib
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from map_reduce.analysis.bytecode import IMPORTING_FUNCTIONS, ImportStatement
from map_reduce.fingerprints.plain import digest_literal
from map_reduce.fingerprints.values import ValueDigester
from map_reduce.fingerprints.walk import ANY_GLOBAL, Walk
from map_reduce.pickling.module_loader import ModuleSource
from map_reduce.pickling.ownership import THIS_LIBRARY
from map_reduce.shipping.modules import ModuleSources

MODULE_PART = "the module "

_MAIN_TEST = ast.dump(ast.parse("__name__ == '__main__'", mode="eval").body)

_SCOPES = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)


class _Statement(NamedTuple):
    """Summary of a top-level statement in a module."""

    digest: bytes
    function: str
    """The function's name if the statement is a ``def`` without side effects, or else ""."""
    words: frozenset[str]
    imports: tuple[ImportStatement, ...]
    has_computed_import: bool


def digest_modules(walk: Walk) -> dict[str, bytes]:
    """Return fingerprint parts for the user modules that a walk has visited, and their imports.

    The dependencies of these modules are added to the walk.
    """
    # Repeat until the walk discovers no further modules.
    sources = ModuleSources()
    while True:
        walk.run()
        count = len(walk.modules), len(walk.whole_modules)
        if not walk.modules:
            return {}
        for name in sorted(walk.modules):
            sources.require(name)
        found = {source.name: source for source in sources.collect({})}
        used = {
            name: found[name] for name in sorted(_add_parent_packages(walk.modules) & found.keys())
        }
        kept = _select_statements(used, walk)
        for name, statements in kept.items():
            _add_uses(used[name], statements, walk)
        walk.run()
        if count == (len(walk.modules), len(walk.whole_modules)):
            break
    walk.packages -= found.keys()
    return {
        f"{MODULE_PART}{name}": digest_literal([statement.digest for statement in statements])
        for name, statements in kept.items()
    }


def _add_parent_packages(names: Iterable[str]) -> set[str]:
    return {above for name in names for above in ImportStatement(0, name, ()).modules("")}


def _select_statements(used: dict[str, ModuleSource], walk: Walk) -> dict[str, list[_Statement]]:
    """Return each module's statements, omitting the functions that cannot run during an import."""
    parsed = {
        name: _parse(source.text, source.code, walk.reads_docstrings)
        for name, source in used.items()
    }
    whole = walk.whole_modules | {name for name in used if name not in sys.modules}
    words: set[str] = set()
    while True:
        kept = {
            name: [
                statement
                for statement in statements
                if not statement.function or statement.function in words or name in whole
            ]
            for name, statements in parsed.items()
        }
        count = len(words), len(whole)
        for name, statements in kept.items():
            for statement in statements:
                words |= statement.words
                if not ANY_GLOBAL.isdisjoint(statement.words):
                    whole.add(name)
        if count == (len(words), len(whole)):
            return kept


def _add_uses(source: ModuleSource, statements: Iterable[_Statement], walk: Walk) -> None:
    if source.file is not None:
        walk.tokens.add_module(source.name, source.file)
    package = source.name if source.folders else source.name.rpartition(".")[0]
    for statement in statements:
        names = [name for item in statement.imports for name in item.modules(package)]
        if source.is_loaded:
            walk.modules.update(names)
            walk.packages.update(names)
            continue
        walk.words |= statement.words
        for name in names:
            walk.add_import(name)
        if statement.has_computed_import:
            walk.add_unknown(f"a module that {source.name} imports", "its name is computed")


@functools.lru_cache(maxsize=1024)
def _parse(text: bytes, code: bytes, with_docstrings: bool) -> tuple[_Statement, ...]:
    """Summarize a module's top-level statements, given its compressed source and bytecode."""
    if not text:
        if not code:
            return ()
        digest = ValueDigester().digest(marshal.loads(zlib.decompress(code)))
        return (_Statement(digest, "", frozenset(), (), has_computed_import=False),)
    source = zlib.decompress(text).decode().removeprefix("\ufeff")
    tree = ast.parse(source)
    if "on_gpu" in source:
        _remove_gpu_marks(tree)
    for node in () if with_docstrings else ast.walk(tree):
        if isinstance(node, _SCOPES) and ast.get_docstring(node, clean=False) is not None:
            del node.body[0]
    return tuple(_read_statement(node) for node in tree.body if not _is_main_guard(node))


def _remove_gpu_marks(tree: ast.Module) -> None:
    """Remove the decorator ``on_gpu`` and its import, because they change no result."""
    marks = {f"{THIS_LIBRARY}.on_gpu"}
    for node in [*tree.body]:
        if isinstance(node, ast.ImportFrom) and node.module == THIS_LIBRARY:
            marks |= {alias.asname or alias.name for alias in node.names if alias.name == "on_gpu"}
            node.names = [alias for alias in node.names if alias.name != "on_gpu"]
            if not node.names:
                tree.body.remove(node)
    for inner in ast.walk(tree):
        if isinstance(inner, ast.FunctionDef):
            decorators = inner.decorator_list
            inner.decorator_list = [one for one in decorators if ast.unparse(one) not in marks]


def _is_main_guard(node: ast.stmt) -> bool:
    return isinstance(node, ast.If) and not node.orelse and ast.dump(node.test) == _MAIN_TEST


def _read_statement(statement: ast.stmt) -> _Statement:
    nodes = [*ast.walk(statement)]
    imports = [item for node in nodes for item in _iter_imports(node)]
    return _Statement(
        digest_literal([item for node in nodes for item in _flatten(node)]),
        _get_plain_function(statement),
        frozenset(word for node in nodes if (word := _get_identifier_or_string(node)) is not None),
        tuple(item for item in imports if item is not None),
        None in imports,
    )


def _flatten(node: ast.AST) -> Iterator[object]:
    """Yield the type and the fields of an AST node, without its children.

    ``ast.dump`` would exceed the recursion limit on a long expression.
    """
    yield type(node).__name__
    for _, field in ast.iter_fields(node):
        values = field if isinstance(field, list) else [field]
        yield [[] if isinstance(value, ast.AST) else value for value in values]


def _get_plain_function(node: ast.stmt) -> str:
    if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) or node.decorator_list:
        return ""
    return "" if any(isinstance(part, ast.Call) for part in ast.walk(node.args)) else node.name


def _get_identifier_or_string(node: ast.AST) -> str | None:
    if isinstance(node, ast.Name):
        return node.id
    if isinstance(node, ast.Attribute):
        return node.attr
    if isinstance(node, ast.alias):
        return node.name
    if isinstance(node, ast.Assert):
        # An assert statement implicitly reads __debug__.
        return "__debug__"
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else None


def _iter_imports(node: ast.AST) -> Iterator[ImportStatement | None]:
    """Yield the imports that an AST node performs.

    None is yielded for a module whose name is computed at run time.
    """
    if isinstance(node, ast.Import):
        yield from (ImportStatement(0, alias.name, ()) for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        yield ImportStatement(node.level, node.module or "", tuple(a.name for a in node.names))
    elif isinstance(node, ast.Call) and _get_identifier_or_string(node.func) in IMPORTING_FUNCTIONS:
        is_literal = len(node.args) == 1 and isinstance(node.args[0], ast.Constant)
        name = _get_identifier_or_string(node.args[0]) if is_literal and not node.keywords else None
        yield None if name is None else ImportStatement(0, name, ())
