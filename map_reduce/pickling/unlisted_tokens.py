"""Finds aliases for the tokens that a cached call result uses, but that were not stored with it.

A token is not stored if its name is ambiguous, or if it belongs to an item from another job and a
release up to 0.10.0 stored the result. A result contains the definitions of its classes, so loading
it once reveals the names of its unlisted tokens.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence

from map_reduce.pickling import cloudpickle_internals, markers
from map_reduce.pickling.aliases import LoadTrace, find_aliases


def match_unlisted_tokens(
    trace: LoadTrace, aliases: Mapping[str, str], current: Sequence[tuple[str, str]]
) -> dict[str, str]:
    """Return aliases for the classes and markers of a loaded pickle that ``aliases`` has missed."""
    unlisted = {token for token in trace.tokens if token not in aliases}
    if not unlisted:
        return {}
    in_use = {token for _, token in current}
    unlisted -= in_use
    # If the pickle also refers to a class in another way, a namesake is a different class.
    namesakes = _group_classes(in_use - {aliases.get(token, token) for token in trace.tokens})
    found = {}
    for name, tokens in _group_classes(unlisted).items():
        if len(tokens) == len(namesakes[name]) == 1:
            found[tokens[0]] = namesakes[name][0]
    named = [
        (f"marker {name}", token)
        for name, value in _iter_variables(trace, found)
        if (token := markers.get_token(value)) in unlisted
    ]
    return found | find_aliases(named, current)


def _group_classes(tokens: Iterable[str]) -> defaultdict[Hashable, list[str]]:
    """Group the tokens of this process's classes by module, name and fields.

    The fields count because a factory such as ``namedtuple`` can give many classes one name.
    """
    groups: defaultdict[Hashable, list[str]] = defaultdict(list)
    for token in tokens:
        if isinstance(kind := cloudpickle_internals.find_tracked(token), type):
            fields = repr(vars(kind).get("__match_args__"))
            groups[kind.__module__, kind.__qualname__, fields].append(token)
    return groups


def _iter_variables(trace: LoadTrace, class_tokens: Iterable[str]) -> Iterator[tuple[str, object]]:
    """Yield the "module:name" and the value of the pickle's globals and class attributes."""
    yield from trace.variables
    for kind in map(cloudpickle_internals.find_tracked, class_tokens):
        for name, value in vars(kind).items():
            yield f"{kind.__module__}:{kind.__qualname__}.{name}", value
