"""Digests the user's functions and classes, and everything that they transitively refer to.

Each function, class and global variable is a separate fingerprint *part*, and other parts refer to
it by name. Recursion therefore needs no special handling, and an edit changes only the edited part.
"""

from __future__ import annotations

import abc
import enum
import os
import pickle
import sys
import types
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from typing import Any

from map_reduce.analysis.bytecode import ImportStatement, find_imports, inner_code, read_code
from map_reduce.fingerprints.own_names import spell_module
from map_reduce.fingerprints.plain import digest_literal
from map_reduce.fingerprints.tokens import TokenList
from map_reduce.fingerprints.values import FirstSeen, ValueDigester, without_docstring
from map_reduce.job import KEYWORD_OPTIONS, Cache, Options
from map_reduce.messages.cache import ObjectTokens
from map_reduce.messages.identifiers import DIGEST_BYTES
from map_reduce.pickling import markers
from map_reduce.pickling.introspection import (
    dispatch_implementations,
    get_annotations,
    globals_in_annotations,
    is_compiled,
    locate,
    owning_module,
)
from map_reduce.pickling.lazy_imports import read_global, run_lazy_imports
from map_reduce.pickling.ownership import (
    MAIN_NAMES,
    ON_GPU_MODULE,
    find_customizing_packages,
    is_user_class,
    is_user_module,
    unwrap_transparent,
)
from map_reduce.shipping import monkeypatches
from map_reduce.shipping.process_objects import reseed_generator
from map_reduce.shipping.used_names import names_and_strings_in
from map_reduce.util.environment import Secrets

ROLE_PART = "the argument "
SHARING_PART = "the sharing of objects"
UNNAMED_MARKER_PART = "a marker in the items"

UNKNOWN_PART = " cannot be compared with earlier runs"

ANY_GLOBAL = frozenset(("globals", "eval", "exec"))
"""Built-in functions that let code read any global of its module."""

_NAMESPACE_ATTRIBUTES = frozenset(("__globals__", "f_globals"))

_DOCSTRING_READERS = frozenset(("__doc__", "getdoc"))

_NOT_STATE = frozenset(
    (
        *("__doc__", "__file__", "__path__", "__spec__", "__loader__", "__cached__"),
        *("__builtins__", "__warningregistry__", "__annotate__", "__conditional_annotations__"),
    )
)

_DERIVED_ATTRIBUTES = frozenset(
    (
        *("__doc__", "__dict__", "__weakref__", "__firstlineno__", "__static_attributes__"),
        *("__annotations__", "__annotate__", "__annotate_func__", "__annotations_cache__"),
        *("__slotnames__", "_abc_impl", "_value2member_map_", "__msgspec_cache__"),
        *("__pydantic_core_schema__", "__pydantic_validator__", "__pydantic_serializer__"),
        *("__pydantic_parent_namespace__", "__pydantic_setattr_handlers__", "__signature__"),
    )
)
"""Class attributes that are mere metadata, or are derived from others (often lazily)."""


class Walk(ValueDigester):
    """Traverses code and data, and collects the parts of a fingerprint.

    Args:
        is_input: whether the walk digests input items, which can refer to the functions' markers.
    """

    def __init__(self, *, is_input: bool = False, secrets: Secrets = ()) -> None:
        super().__init__(secrets=secrets)
        self.modules: set[str] = set()
        """Names of the user modules that workers import."""
        self.whole_modules: set[str] = set()
        """Names of the user modules in which any function might be called."""
        self.packages: set[str] = set()
        """Names of the installed modules that the code uses."""
        self.words: set[str] = set()
        """The identifiers and string literals in the user's code."""
        self.installed_words: set[str] = set()
        """The identifiers and strings in installed code that is sent by value, such as lambdas."""
        self.codes: list[tuple[types.CodeType, Mapping[str, Any]]] = []
        """The user's code objects, each with its globals."""
        self.tokens = TokenList()
        self.unnamed_markers: list[Any] = []
        """Markers in the input items that are not bound to any global variable."""
        self.has_generated_classes = False
        """Whether the walk has seen a class generated at run time (``generated_classes.py``)."""
        self.namespace_parts: set[str] = set()
        """Names of the parts for globals that hold several settings, such as parsed arguments."""
        self._is_input = is_input
        self._parts: dict[str, bytes] = {}
        self._todo: deque[tuple[str, Callable[[], Iterable[Any]]]] = deque()
        self._name_counts: dict[str, int] = {}
        self._variables: dict[tuple[int, str], str] = {}
        self._patches: set[tuple[str, ...]] = set()
        self._shared: list[tuple[str, FirstSeen]] = []
        self._docstrings: list[Any] = []
        # Classes whose subclasses have not been added to the walk yet.
        self._bases: list[type] = []

    def add_roles(self, functions: Mapping[str, Any]) -> None:
        """Digest a job's functions, with one fingerprint part per role."""
        for role in sorted(functions):
            self.add_part(f"{ROLE_PART}{role}", functions[role])
        self.run()

    def add_part(self, name: str, value: Any) -> None:
        self._todo.append((name, lambda: (value,)))

    def add_patch(self, path: tuple[str, ...], value: Any) -> None:
        """Add the value of a monkeypatch, given its attribute path in an installed module."""
        if path not in self._patches:
            self._patches.add(path)
            self.add_part(self._make_name(".".join(path)), value)

    def add_unknown(self, what: str, reason: str) -> None:
        """Add a random part for something that cannot be digested, so that the cache never hits."""
        self._parts[f"{what}{UNKNOWN_PART} ({reason})"] = os.urandom(DIGEST_BYTES)

    def add_import(self, name: str) -> None:
        """Add a module that is imported at run time, assuming that any of its names can be used."""
        module = sys.modules.get(name)
        if module is not None and is_user_module(module):
            self._add_all_globals(vars(module))
        elif module is None:
            # The module is not imported yet. Its source will show whether it is user code or an
            # installed package.
            self.modules.add(name)
            self.whole_modules.add(name)
            self.packages.add(name)
        else:
            self.packages.add(name)

    def reuse_lookups(self, other: Walk) -> None:
        """Reuse another walk's process-wide lookup tables instead of rebuilding them."""
        self.tokens.reuse_names(other.tokens)
        self._pickler, self._process_reducers = other._pickler, other._process_reducers

    def digest_first_part(self, name: str, value: Any) -> Mapping[str, bytes]:
        """Digest a value, but not yet the definitions that it refers to. Return all parts so
        far."""
        self._digest_part(name, lambda: (value,))
        return self._parts

    def summarize(self) -> Hashable:
        """Return a hashable summary of the definitions and names that the first part refers to."""
        return (*map(id, self.definitions), *self._shared, frozenset(self.words), *self.packages)

    def _digest_part(self, name: str, describe: Callable[[], Iterable[Any]]) -> None:
        self.start_part(name)
        try:
            self._parts[name] = self.digest_all("part", describe())
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  a user's __reduce__ can raise anything
            self.add_unknown(name, f"{type(error).__name__}: {str(error)[:100]}")

    def run(self) -> None:
        """Digest all queued parts, and the parts that they refer to."""
        while self._todo:
            self._digest_part(*self._todo.popleft())
            if not self._todo and self._bases and "__subclasses__" in self.words:
                subclasses: list[Any] = [type.__subclasses__(base) for base in self._bases]
                self._bases = []
                self.add_part(self._make_name("__subclasses__()"), subclasses)

    def finish(self) -> dict[str, bytes]:
        """Complete the walk, and return the digest of each part by name."""
        self.run()
        if self._shared:
            self._parts[SHARING_PART] = digest_literal(self._shared)
        if self.reads_docstrings:
            self._parts["a docstring"] = digest_literal(self._docstrings)
        return self._parts

    @property
    def reads_docstrings(self) -> bool:
        return not _DOCSTRING_READERS.isdisjoint(self.words)

    @property
    def variable_parts(self) -> set[str]:
        """Names of the fingerprint parts that contain the values of global variables."""
        return {part for (_, name), part in self._variables.items() if name}

    def list_tokens(self) -> ObjectTokens:
        return self.tokens.as_tuple()

    def record_shared(self, value: Any, place: FirstSeen) -> None:
        kind: Any = type(value)
        has_identity = kind is object or (is_user_class(kind) and kind.__hash__ is not None)
        if has_identity or (not self._is_input and kind in (list, dict, set)):
            self._shared.append((self.part, place))

    def record_name(self, module: str, name: str) -> None:
        self.words.add(name)
        if not is_user_module(sys.modules.get(module)):
            self.packages.add(module)

    def identify(self, value: Any, place: FirstSeen | None) -> str:
        if not self._is_input:
            self.tokens.add_marker(value, f"{self.part} {place and place[1]}")
            return ""
        # If a marker in the items has no name, it cannot be matched with a marker of the functions.
        name = self.tokens.find_name(value)
        if name is not None:
            self.tokens.add_marker(value, name)
        elif type(value) is object or markers.get_token(value) is not None:
            self.unnamed_markers.append(value)
            self.add_unknown(UNNAMED_MARKER_PART, "no global variable has it")
        return name or ""

    def sort(self, members: Iterable[Any]) -> list[Any]:
        find_name = self.tokens.find_name
        return sorted(super().sort(members), key=lambda member: find_name(member) or "")

    def describe_definition(self, value: Any) -> tuple[Any, ...]:
        if issubclass(type(value), types.ModuleType):
            if is_user_module(value):
                self._add_all_globals(vars(value))
            else:
                self.packages.add(value.__name__)
            return (spell_module(value.__name__),)
        module = str(value.__module__)
        if is_installed(value):
            self.record_name(module, value.__name__)
            return spell_module(module, value.__qualname__), value.__qualname__
        is_own = module in MAIN_NAMES or is_user_module(sys.modules.get(module))
        if is_own or type(value) is types.FunctionType:
            self._record_module(module)
        else:
            self._record_generated_class(module)
        name = self._make_name(_qualified_name(module, value.__qualname__))
        self._docstrings.append(value.__doc__ if type(value.__doc__) is str else None)
        if type(value) is types.FunctionType:
            self._todo.append((name, lambda: self._describe_function(value)))
        else:
            self.tokens.add_class(value, f"{name} in the items" if self._is_input else name)
            self._todo.append((name, lambda: self._describe_class(value)))
        return (name,)

    def _make_name(self, name: str) -> str:
        count = self._name_counts[name] = self._name_counts.get(name, 0) + 1
        return f"`{name}`" if count == 1 else f"`{name}` (number {count})"

    def _record_module(self, name: str) -> None:
        module = sys.modules.get(name)
        if module is not None and name not in MAIN_NAMES:
            (self.modules if is_user_module(module) else self.packages).add(name)

    def _record_generated_class(self, module: str) -> None:
        self.has_generated_classes = True
        self._record_module(module)

    def _read_global(self, namespace: dict[str, Any], name: str) -> Any:
        return read_global(namespace, name)

    def _read_attributes(self, kind: type) -> dict[str, Any]:
        return read_attributes(kind)

    def _describe_class(self, kind: type) -> Iterator[Any]:
        self._bases.append(kind)
        yield from (type(kind), kind.__bases__, kind.__name__)
        # Include the virtual subclasses that are registered with the ABC.
        if "_abc_impl" in vars(kind):
            yield {reference() for reference in abc._get_dump(kind)[0]}  # type: ignore[attr-defined]
        yield from self._describe_annotations(kind, _get_module_namespace(kind.__module__))
        for attribute in self._read_attributes(kind).items():
            yield from attribute
        # Packages such as pydantic can copy the docstring into a schema.
        if find_customizing_packages(kind):
            yield kind.__doc__
        if any(base.__module__ == "msgspec" for base in kind.__mro__):
            yield from _describe_struct(kind)

    def _describe_annotations(self, value: Any, namespace: Mapping[str, Any]) -> tuple[Any, ...]:
        annotations = get_annotations(value)
        return (*annotations.items(), *globals_in_annotations(annotations, namespace).items())

    def _describe_function(self, function: types.FunctionType) -> Iterator[Any]:
        if (dispatched := dispatch_implementations(function)) is not None:
            yield dispatched
            return
        code = function.__code__
        namespace = function.__globals__
        cells = read_cells(function)
        yield from (code, function.__name__, function.__defaults__, function.__kwdefaults__, cells)
        yield without_docstring(vars(function))
        owner = owning_module(namespace)
        if owner is not None:
            self._record_module(owner.__name__)
            if not is_user_module(owner):
                self.installed_words |= names_and_strings_in(code)
                return
        run_lazy_imports(code, namespace)
        yield from self._describe_annotations(function, namespace)
        defaults = *(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()
        for value in (*cells.values(), *defaults):
            self._record_use(value, code)
        for part in inner_code(code):
            yield from self._describe_uses(part, namespace)

    def _describe_uses(self, code: types.CodeType, namespace: dict[str, Any]) -> Iterator[Any]:
        """Yield a reference for each global that ``code`` reads, and add its imports to the
        walk."""
        facts = read_code(code)
        self.words |= facts.words
        self.codes.append((code, namespace))
        self._docstrings += [text for text in code.co_consts[:1] if type(text) is str]
        for path in facts.paths:
            if path[0] in namespace:
                yield self._resolve_dotted_name(namespace, path, code)
            elif path[0] in ANY_GLOBAL:
                self._add_all_globals(namespace)
            elif path[0] in (added := monkeypatches.added_builtins()):
                self.add_patch(("builtins", path[0]), added[path[0]])
        for statement in find_imports(code):
            for name in statement.modules(namespace.get("__package__") or ""):
                self.add_import(name)
                self._record_use(sys.modules.get(name), code)
        for imported in facts.imported:
            if imported is None:
                self.add_unknown(f"a module that {self.part} imports", "its name is computed")
            else:
                for name in ImportStatement(0, imported, ()).modules(""):
                    self.add_import(name)
        if not _NAMESPACE_ATTRIBUTES.isdisjoint(code.co_names):
            self._add_all_globals(namespace)
            self._add_all_globals(_get_module_namespace("__main__"))
        if {"sys", "modules"} <= {*code.co_names}:
            self._add_all_globals(namespace)
            if ("__name__",) not in facts.paths:
                for name in sorted(sys.modules):
                    if is_user_module(sys.modules.get(name)):
                        self.add_import(name)

    def _resolve_dotted_name(
        self, namespace: dict[str, Any], path: tuple[str, ...], code: types.CodeType
    ) -> Any:
        """Return the value that represents a dotted name, such as ``module.name``, in a digest.

        For a user module, only the named attribute is digested, not the whole module.
        """
        value = self._read_global(namespace, path[0])
        self._record_use(value, code)
        if type(value) is types.ModuleType and len(path) > 1 and path[1] in vars(value):
            if is_user_module(value):
                self._record_module(value.__name__)
                return self._resolve_dotted_name(vars(value), path[1:], code)
            inner = value
            # The submodules of an installed package can be monkeypatched too.
            for name in path[1:]:
                owner = inner.__name__
                inner = vars(inner).get(name)  # type: ignore[assignment]
                if type(inner) is not types.ModuleType:
                    break
                if is_user_module(inner) and inner.__name__ != f"{owner}.{name}":
                    self.add_patch((owner, name), inner)
                self._record_use(inner, code)
        return self._refer_to_variable(namespace, path[0])

    def _record_use(self, value: Any, code: types.CodeType) -> None:
        if type(value) is str:
            # The string could be the name of an environment variable.
            self.words.add(value)
        elif issubclass(type(value), types.ModuleType) and not is_user_module(value):
            patches = dict(monkeypatches.replaced_attributes(value, code))
            for path in sorted(patches):
                self.add_patch(path, patches[path])

    def _refer_to_variable(self, namespace: dict[str, Any], name: str) -> Any:
        """Return the value that represents a global variable in a digest.

        A function, class or module represents itself. Any other value is queued as a separate
        fingerprint part, and is represented by the name of that part.
        """
        value = self._read_global(namespace, name)
        kind = type(unwrap_transparent(value))
        if issubclass(kind, type | types.FunctionType | types.ModuleType):
            return (value,)
        key = id(namespace), name
        if key not in self._variables:
            part = self._make_name(_qualified_name(str(namespace.get("__name__")), name))
            self._variables[key] = part
            if _is_namespace(type(value)):
                self.namespace_parts.add(part)
            self.add_part(part, reseed_generator(value) or value)
        return self._variables[key]

    def _add_all_globals(self, namespace: dict[str, Any]) -> None:
        """Add all of a module's globals to the walk, because code could look up any of them."""
        if (id(namespace), "") in self._variables:
            return
        module = str(namespace.get("__name__"))
        self._variables[id(namespace), ""] = module
        self._record_module(module)
        self.whole_modules.add(module)
        names = sorted(
            name for name in namespace if name not in _NOT_STATE and not _is_on_gpu(namespace[name])
        )
        self._todo.append(
            (
                self._make_name(f"vars({module})"),
                lambda: [(name, self._refer_to_variable(namespace, name)) for name in names],
            )
        )


class ContentWalk(Walk):
    """A walk for input items that identifies their classes by name, and ignores the classes'
    code."""

    def describe_definition(self, value: Any) -> tuple[Any, ...]:
        if issubclass(type(value), type):
            return (_qualified_name(str(value.__module__), value.__qualname__),)
        return super().describe_definition(value)


class NameWalk(Walk):
    """A walk that identifies functions and classes by name and bound values, rather than by code.

    It distinguishes between jobs whose code is replaced by an explicit cache version.

    Args:
        with_paths: whether to include the paths of the user's files, not just the script's name.
    """

    def __init__(self, *, with_paths: bool = False, secrets: Secrets = ()) -> None:
        super().__init__(secrets=secrets)
        self._with_paths = with_paths

    def digest(self, value: Any) -> bytes:
        try:
            return super().digest(value)
        except (TypeError, pickle.PicklingError):
            # The explicit version also covers unpicklable objects, so use only their type.
            return super().digest(type(value))

    def identify(self, value: Any, place: FirstSeen | None) -> str:
        return self.tokens.find_name(value) or ""

    def describe_definition(self, value: Any) -> tuple[Any, ...]:
        if issubclass(type(value), types.ModuleType):
            return (spell_module(value.__name__),)
        module = str(value.__module__)
        name = _qualified_name(module, value.__qualname__)
        if type(value) is types.FunctionType and not is_installed(value):
            part = self._make_name(name)
            self._todo.append((part, lambda: self._describe_function(value)))
            name = part
        if self._with_paths and is_user_module(sys.modules.get(module)):
            file = _get_module_namespace(module).get("__file__")
            return name, file and os.path.realpath(file)
        script = _get_module_namespace(module).get("__file__") if module in MAIN_NAMES else None
        return name, os.path.basename(script or "")

    def _describe_function(self, function: types.FunctionType) -> Iterator[Any]:
        if (dispatched := dispatch_implementations(function)) is not None:
            yield dispatched[0]
            return
        yield read_cells(function)
        if function.__code__.co_name == "<lambda>":
            yield function.__code__
        # Lambdas and nested functions often use default arguments to capture variables.
        if "<" in function.__qualname__:
            yield from (function.__defaults__, function.__kwdefaults__)


def is_installed(value: Any) -> bool:
    """Return whether a function or class is fully identified by its name and package version."""
    if type(value) is not types.FunctionType:
        return is_compiled(value) or not (is_user_class(value) or locate(value) is None)
    owner = owning_module(value.__globals__)
    if owner is None or is_user_module(owner):
        return False
    location = locate(value, value.__qualname__)
    return location is not None and not is_user_module(location[0])


def read_attributes(kind: type) -> dict[str, Any]:
    """Return the attributes of a class that are included in its digest."""
    return {
        name: value
        for name, value in vars(kind).copy().items()
        if name not in _DERIVED_ATTRIBUTES and not name.startswith("__struct_")
    }


def read_cells(function: types.FunctionType) -> dict[str, Any]:
    """Return a function's closure variables by name, omitting the unassigned ones."""
    values = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            values[name] = cell.cell_contents
        except ValueError:
            continue
    return values


def _is_on_gpu(value: Any) -> bool:
    """Return whether a value is the decorator ``on_gpu``, whose import changes no cache key."""
    return type(value) is types.FunctionType and value.__module__ == ON_GPU_MODULE


def _is_namespace(kind: type) -> bool:
    """Return whether a type's instances have several fields, of which code may read only some."""
    if issubclass(kind, dict | types.SimpleNamespace) or kind.__module__ == "argparse":
        return True
    return is_user_class(kind) and not issubclass(kind, enum.Enum | str | int | float)


def _describe_struct(kind: Any) -> Iterator[Any]:
    names = [*kind.__struct_fields__]
    encoded = [*kind.__struct_encode_fields__]
    defaults = [getattr(default, "factory", default) for default in kind.__struct_defaults__]
    # Existing cache keys do not include these fields.
    for base, fields in ((Options, KEYWORD_OPTIONS), (Cache, ("per_item",))):
        if issubclass(kind, base):
            for field in fields:
                from_end = names.index(field) - len(names)
                del names[from_end], encoded[from_end], defaults[from_end]
    yield from (tuple(names), tuple(encoded), defaults)
    config = kind.__struct_config__
    yield {name: getattr(config, name) for name in dir(config) if not name.startswith("_")}


def _qualified_name(module: str, name: str) -> str:
    return name if module in MAIN_NAMES else f"{spell_module(module, name)}.{name}"


def _get_module_namespace(module: str) -> dict[str, Any]:
    return getattr(sys.modules.get(module), "__dict__", {})
