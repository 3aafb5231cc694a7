"""Keeps a file from being read both under its own name and through a symlink.

A pattern gives every name that it matches, so two links to one file are two inputs. Only a link
whose target is an input too is in doubt. Beside its target, as in ``current.log -> app-3.log``, it
is an alias. Elsewhere, its name can carry a meaning, such as a label, so the user has to choose.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from map_reduce.errors import InputUnreadableError
from map_reduce.system.paths import join_path, real_path, to_extended_path


def find_aliases(matched: Iterable[str], named: Collection[str] = ()) -> set[str]:
    """Return the ``matched`` paths to omit, because they would repeat another path's file.

    Args:
        matched: the paths that patterns and folders have given.
        named: the paths that the user has written in full, which are always read.

    Raises:
        InputUnreadableError: a matched link leads to another of the paths, in a different folder.
    """
    distinct = dict.fromkeys([*named, *matched])
    links = {path for path in distinct if os.path.islink(to_extended_path(path))}
    prefixes = {path[: path.rfind("/") + 1] for path in distinct}
    real_prefixes = {prefix: join_path(real_path(prefix or os.curdir), "") for prefix in prefixes}
    if not links and len({*real_prefixes.values()}) == len(prefixes):
        return set()
    by_file: defaultdict[str, list[str]] = defaultdict(list)
    for path in distinct:
        folder, slash, name = path.rpartition("/")
        file = real_path(path) if path in links else real_prefixes[folder + slash] + name
        by_file[file].append(path)
    aliases: set[str] = set()
    for file, paths in by_file.items():
        # The job reports a broken or circular link when it reads the file.
        if len(paths) > 1 and os.path.exists(to_extended_path(file)):
            aliases.update(_choose_aliases(paths, named))
    return aliases.difference(named)


def _choose_aliases(paths: list[str], named: Collection[str]) -> Iterator[str]:
    """Yield the redundant ones among the paths of a single file."""
    # One path leads to another if it passes through all of the other's links.
    links = {path: frozenset(_iter_links(path)) for path in paths}
    kept: dict[frozenset[tuple[str, str]], str] = {}
    shorter: list[str] = []
    count = 0
    for path in sorted(paths, key=lambda path: len(links[path])):
        if len(links[path]) > count:
            count = len(links[path])
            shorter = [*kept.values()]
        target = next((other for other in shorter if links[other] < links[path]), None)
        if target is None:
            if kept.setdefault(links[path], path) != path:
                yield path
        elif path in named:
            yield target
        elif all(_is_beside(*link) for link in links[path] - links[target]):
            yield path
        else:
            raise InputUnreadableError(
                f"{path!r} leads through a link to {target!r}, and the input has both, so that "
                "file would be read twice. Narrow the pattern to the links or to their targets. To "
                "read both, pass each name as a path, as in *glob.glob(pattern, recursive=True)"
            )


def _iter_links(path: str) -> Iterator[tuple[str, str]]:
    """Yield each symlink through which an existing path passes, with its direct target."""
    parent, name = os.path.split(path)
    if parent == path:
        return
    yield from _iter_links(parent)
    if os.path.islink(to_extended_path(path)):
        folder = real_path(parent or os.curdir)
        target = os.path.join(folder, os.readlink(to_extended_path(path)))
        yield join_path(folder, name), target
        yield from _iter_links(target)


def _is_beside(link: str, target: str) -> bool:
    return real_path(os.path.dirname(target.rstrip("/"))) == os.path.dirname(link)
