"""Assembles fingerprints from their parts, and explains to users how two fingerprints differ."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from map_reduce._version import PYTHON
from map_reduce.fingerprints import declared_files, process
from map_reduce.fingerprints.names import FOLDER_PART, Name, name_functions
from map_reduce.fingerprints.packages import digest_packages
from map_reduce.fingerprints.plain import digest_literal
from map_reduce.fingerprints.sources import MODULE_PART, digest_modules
from map_reduce.fingerprints.walk import (
    ROLE_PART,
    SHARING_PART,
    UNKNOWN_PART,
    ContentWalk,
    NameWalk,
    Walk,
)
from map_reduce.job import Cache
from map_reduce.messages.cache import ObjectTokens
from map_reduce.pickling.ownership import project_folder
from map_reduce.readers.frames import DataFrameRows
from map_reduce.util.environment import Secrets, known_secrets

WORK_VERSION = "0.2.0.dev0"
"""A constant that represents this library in the fingerprints of code, since release 0.3.0.

Never change it, because the keys of paid results contain it. ``WORK_EPOCH`` invalidates other work.
"""

NAMED_PARTS_MAX = 3

ITEMS_PART = "the items"

_VALUES_PART = "the declared values"

_GENERAL_PARTS = (MODULE_PART, ROLE_PART, SHARING_PART)
"""Name prefixes of the general fingerprint parts.

These parts often change merely as a side effect of a change to a more specific part.
"""


class Fingerprint(NamedTuple):
    """A digest of code or data, together with the parts from which it was computed.

    Attributes:
        parts: the digest of each part, by a human-readable name.
        tokens: the tokens by which this run's pickles refer to the digested classes and markers.
        ignored: the comparable parts that an explicit cache version replaces.
        name: identifies the functions if they have an explicit cache version.
        is_taken_over: whether the user has replaced ``digest`` with the digest of another name.
        namespaces: the names of the parts for globals that hold several settings.
    """

    digest: bytes
    parts: Mapping[str, bytes]
    tokens: ObjectTokens
    ignored: Mapping[str, bytes] = {}
    name: Name | None = None
    is_taken_over: bool = False
    namespaces: frozenset[str] = frozenset()


def fingerprint_code(
    functions: Mapping[str, Any], cache: Cache, *, is_of_step: bool = False, is_inline: bool = False
) -> Fingerprint:
    """Return a fingerprint of everything that determines the output of ``functions``.

    Args:
        functions: the functions by role, such as "map".
        is_of_step: whether the cache version belongs to a single step. If so, it also replaces the
            declared files and values, and is valid only in this project.
        is_inline: whether the functions run in the script's own process.

    Raises:
        ConfigError: a file that is listed in ``cache`` is missing or cannot be read.
    """
    parts = {"the version of Python": digest_literal(PYTHON)}
    dependencies = declared_files.digest_files(cache.files) | _digest_values(cache.values)
    if not is_of_step:
        parts |= dependencies
    walk = Walk()
    # Walk the code even if there is an explicit version, in order to collect the tokens.
    code = _digest_code(walk, functions, is_inline)
    if cache.version is None:
        parts |= code | {"the version of map-reduce": digest_literal(WORK_VERSION)}
        return _assemble(parts, walk)

    parts["the version"] = digest_literal(cache.version)
    common = combine_parts(parts)
    folder = None
    if is_of_step:
        folder = os.path.realpath(project_folder())
        parts[FOLDER_PART] = digest_literal(folder)

    def describe(code: dict[str, bytes], secrets: Secrets) -> tuple[dict[str, bytes], ...]:
        """Return the parts that enter the digest, and the parts that the version replaces."""
        names = NameWalk(with_paths=is_of_step, secrets=secrets)
        names.add_roles(functions)
        code = code | dependencies if is_of_step else code
        counted = parts | names.finish()
        replaced = {label: part for label, part in code.items() if UNKNOWN_PART not in label}
        return counted, replaced

    exact, ignored = describe(code, ())
    public, public_code = exact, ignored
    if secrets := known_secrets():
        public, public_code = describe(
            _digest_code(Walk(secrets=secrets), functions, is_inline), secrets
        )
    digests = combine_parts(exact), combine_parts(public)
    name = name_functions(functions, digests, common, public_code, folder)
    return Fingerprint(digests[0], exact, walk.list_tokens(), ignored, name)


def _assemble(parts: Mapping[str, bytes], walk: Walk) -> Fingerprint:
    return Fingerprint(
        combine_parts(parts),
        parts,
        walk.list_tokens(),
        namespaces=frozenset(walk.namespace_parts),
    )


def _digest_code(walk: Walk, functions: Mapping[str, Any], is_inline: bool) -> dict[str, bytes]:
    walk.add_roles(functions)
    process.add_patches(walk, is_inline=is_inline)
    return complete_parts(walk) | process.digest_settings()


def _digest_values(values: Any) -> dict[str, bytes]:
    if values is None:
        return {}
    walk = Walk()
    walk.add_part(_VALUES_PART, values)
    parts = complete_parts(walk)
    unknown = {name: part for name, part in parts.items() if UNKNOWN_PART in name}
    return {_VALUES_PART: combine_parts(parts), **unknown}


def fingerprint_items(items: Sequence[Any], *, with_code: bool = True) -> Fingerprint:
    """Return the fingerprint of a chunk of input items.

    Args:
        with_code: whether to include the code of the items' classes, and their package versions.
    """
    walk = (Walk if with_code else ContentWalk)(is_input=True)
    walk.add_part(ITEMS_PART, items if isinstance(items, DataFrameRows) else list(items))
    parts = complete_parts(walk) if with_code else walk.finish()
    return _assemble(parts, walk)


def describe_change(before: Mapping[str, bytes], now: Mapping[str, bytes]) -> str:
    """Describe how two fingerprints differ, as in "`rules.name` has changed", or return ""."""
    edited = [name for name in now if name in before and before[name] != now[name]]
    if unknown := [name for name in now if UNKNOWN_PART in name and before.get(name) != now[name]]:
        return _join_names(unknown)
    # Parts are usually added or removed as a side effect of editing the code that uses them.
    others = [name for name in {**now, **before} if (name in now) != (name in before)]
    specific = [name for name in edited if not name.startswith(_GENERAL_PARTS)]
    if "the version" in others:
        specific = ["the version"]
    names = specific or edited or others
    verb = "have" if len(names) > 1 or names == [_VALUES_PART] else "has"
    return f"{_join_names(names)} {verb} changed" if names else ""


def describe_unknown(parts: Mapping[str, bytes]) -> str:
    """Describe the fingerprint parts that differ in every run, and why. Return "" if none do."""
    unknown = [name for name in parts if UNKNOWN_PART in name]
    return _join_names(unknown) if unknown else ""


def _join_names(names: Sequence[str]) -> str:
    shown = [*names[:NAMED_PARTS_MAX]]
    if len(names) > NAMED_PARTS_MAX:
        shown.append(f"{len(names) - NAMED_PARTS_MAX} more")
    return shown[0] if len(shown) == 1 else f"{', '.join(shown[:-1])} and {shown[-1]}"


def complete_parts(walk: Walk) -> dict[str, bytes]:
    """Finish a walk, and return its parts plus those for modules, packages and the environment."""
    modules = digest_modules(walk)
    return walk.finish() | modules | digest_packages(walk.packages) | process.digest_variables(walk)


def combine_parts(parts: Mapping[str, bytes]) -> bytes:
    """Combine the digests of a fingerprint's parts into a single digest."""
    return digest_literal(sorted(parts.items()))
