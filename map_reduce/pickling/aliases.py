"""Loads the pickles of an earlier run as if the current run had written them.

Pickles refer to the script's classes and markers by random tokens, and to the user's modules by
their file paths. An *alias* maps a token of an earlier run to the current run's token.

An old pickle also contains the old definitions of its classes. Such a definition is provisional:
it is used only if the worker does not have the class yet, and only until the worker receives the
current definition, for example with a batch of items.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from typing import Any

from map_reduce.pickling import cloudpickle_internals
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util.job_local import is_in_script


class LoadTrace:
    """Records what a pickle refers to while it is loaded.

    Attributes:
        tokens: the tokens in the pickle.
        variables: the "module:name" and the value of each global that the pickled code uses.
    """

    def __init__(self) -> None:
        self.tokens: set[str] = set()
        self.variables: list[tuple[str, Any]] = []


_TEMPORARY: ContextVar[Mapping[str, str] | None] = ContextVar("aliases", default=None)

_TRACE: ContextVar[LoadTrace | None] = ContextVar("trace", default=None)


def adopt_tokens(earlier: Sequence[tuple[str, str]], current: Sequence[tuple[str, str]]) -> None:
    """Map the tokens of an earlier run to the current run's objects with the same names.

    Call this in a worker after loading the job's functions, and before loading the old pickles.
    """
    PROCESS.aliases.update(find_aliases(earlier, current))


def load_with_aliases(load: Callable[[bytes], Any], data: bytes, aliases: Mapping[str, str]) -> Any:
    """Load a pickle of an earlier run, with aliases that apply only during this call.

    The aliases are temporary because the script can still be using the old tokens, for example
    in a notebook that has defined a class twice.
    """
    previous = _TEMPORARY.set(aliases)
    try:
        return load(data)
    finally:
        _TEMPORARY.reset(previous)


def load_and_trace(
    load: Callable[[bytes], Any], data: bytes, aliases: Mapping[str, str]
) -> tuple[Any, LoadTrace]:
    """Like :func:`load_with_aliases`, but also return what the pickle refers to."""
    trace = LoadTrace()
    previous = _TRACE.set(trace)
    try:
        return load_with_aliases(load, data, aliases), trace
    finally:
        _TRACE.reset(previous)


def find_aliases(
    earlier: Sequence[tuple[str, str]], current: Sequence[tuple[str, str]]
) -> dict[str, str]:
    """Return a mapping from old tokens to the current tokens with the same names."""
    aliases: dict[str, str] = {}
    tokens: dict[str, set[str]] = {}
    for name, token in current:
        tokens.setdefault(name, set()).add(token)
    in_use = {token for _, token in current}
    for name, token in earlier:
        if token not in in_use and len(tokens.get(name, ())) == 1:
            (aliases[token],) = tokens[name]
    return aliases


def resolve(token: str) -> str:
    """Translate an earlier run's token to the current one. Other tokens are returned unchanged."""
    if (trace := _TRACE.get()) is not None:
        trace.tokens.add(token)
    return (_TEMPORARY.get() or PROCESS.aliases).get(token, token)


def track_class(token: str, make: Callable[[], Any]) -> Any:
    """Return the class registered under ``token``, creating it with ``make`` if necessary."""
    current = resolve(token)
    if current == token:
        known = cloudpickle_internals.find_tracked(token) if is_in_script() else None
        if known is not None and known not in PROCESS.provisional_classes:
            PROCESS.filled.add(known)
            return known
        cls = cloudpickle_internals.find_or_track(token, make())
        if cls in PROCESS.provisional_classes:
            PROCESS.provisional_classes.discard(cls)
            PROCESS.filled.discard(cls)
        return cls
    cls = cloudpickle_internals.find_tracked(current)
    if cls is None:
        cls = cloudpickle_internals.find_or_track(current, make())
        PROCESS.provisional_classes.add(cls)
    else:
        PROCESS.filled.add(cls)
    PROCESS.loading_earlier.add(cls)
    return cls


def add_globals(namespace: dict[str, Any], values: Mapping[str, Any]) -> None:
    """Add ``values`` to a namespace, keeping the existing globals.

    Provisional globals, which came from an earlier run's pickle, are the exception: values from the
    current run replace them.
    """
    if (trace := _TRACE.get()) is not None:
        module = namespace.get("__name__")
        trace.variables += ((f"{module}:{name}", value) for name, value in values.items())
    is_main = namespace is vars(PROCESS.main)
    for name, value in values.items():
        if name not in namespace:
            namespace[name] = value
            if is_main and PROCESS.loading_earlier:
                PROCESS.provisional_globals.add(name)
        elif is_main and name in PROCESS.provisional_globals and not PROCESS.loading_earlier:
            PROCESS.provisional_globals.remove(name)
            namespace[name] = value
