"""Reads the configuration file ``mrjob.conf``.

``mrjob.conf`` holds the user's settings for all programs, grouped by runner::

    include: base.conf
    runners:
      hadoop:
        cmdenv: {TZ: Europe/Paris}
        upload_files: [$DATA/stop_words.txt]

The search path and the format are the same as in mrjob. Included files are applied first, lists are
concatenated, and a value tagged with ``!clear`` replaces all earlier values.
"""

from __future__ import annotations

import functools
import glob
import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from map_reduce.errors import ConfigError
from map_reduce.mrjob.options import CLUSTERS, EMBEDDED
from map_reduce.mrjob.util import expand_path, shlex_split

CONF_VARIABLE = "MRJOB_CONF"


DEFAULT_PATHS = ("~/.mrjob.conf", "/etc/mrjob.conf")


ADDRESS_RUNNER = "hadoop"
"""The runner whose ``mrjob.conf`` options apply if ``-r`` is given a cluster's address."""


@dataclass(frozen=True)
class RunnerConf:
    """The options that ``mrjob.conf`` sets for one runner.

    Attributes:
        ignored: a description of the options that have no effect here and the files that set them,
            or "" if there are none.
    """

    cmdenv: dict[str, str] = field(default_factory=dict)
    jobconf: dict[str, Any] = field(default_factory=dict)
    upload_files: Sequence[str] = ()
    upload_dirs: Sequence[str] = ()
    upload_archives: Sequence[str] = ()
    py_files: Sequence[str] = ()
    setup: Sequence[str] = ()
    sh_bin: str | None = None
    label: str | None = None
    num_cores: int | None = None
    ignored: str = ""


class Cleared(NamedTuple):
    """A configuration value tagged with ``!clear``, which replaces all earlier values."""

    value: Any


ClearedValue = Cleared


def read_conf(where: str | None, paths: Sequence[str] | None) -> RunnerConf:
    """Read and merge the ``mrjob.conf`` options for a runner.

    Args:
        where: the value of ``-r``.
        paths: the files to read, where later files override earlier ones. None selects the default
            file.

    Raises:
        ConfigError: a file cannot be read, or an option has an invalid value.
    """
    section = where or EMBEDDED[0]
    if section not in (*EMBEDDED, *CLUSTERS):
        section = ADDRESS_RUNNER
    if paths is None:
        paths = combine_lists(find_mrjob_conf())
    merged: dict[str, Any] = {}
    foreign: dict[str, list[str]] = {}
    seen: set[str] = set()
    for path_argument in paths:
        for path, options in _read_sections(expand_path(path_argument), section, seen):
            for name, value in options.items():
                if name not in _MERGERS:
                    foreign.setdefault(path, []).append(str(name))
                    continue
                try:
                    merged[name] = _MERGERS[name](merged.get(name), value)
                except (TypeError, ValueError) as error:
                    raise ConfigError(f"{path}: {name} of {section}: {error}") from None
    ignored = (f"{path} has {', '.join(sorted(names))}" for path, names in foreign.items())
    return RunnerConf(**merged, ignored="; ".join(ignored))


def find_mrjob_conf() -> str | None:
    """Return the first existing file on the ``mrjob.conf`` search path, or None."""
    paths = map(expand_path, combine_lists(os.environ.get(CONF_VARIABLE) or None, DEFAULT_PATHS))
    return next(filter(os.path.exists, paths), None)


def load_opts_from_mrjob_confs(
    runner_alias: str, conf_paths: Sequence[str] | None = None
) -> list[tuple[str | None, Mapping[str, Any]]]:
    """Return a (path, runner options) pair for each file, with included files listed first."""
    if conf_paths is None and not (conf_paths := combine_lists(find_mrjob_conf())):
        return [(None, {})]
    seen: set[str] = set()
    paths = map(expand_path, conf_paths)
    return [found for path in paths for found in _read_sections(path, runner_alias, seen)]


def load_opts_from_mrjob_conf(
    runner_alias: str, conf_path: str | None = None
) -> list[tuple[str | None, Mapping[str, Any]]]:
    """Like :func:`load_opts_from_mrjob_confs`, for a single file. None selects the default file."""
    return load_opts_from_mrjob_confs(runner_alias, None if conf_path is None else [conf_path])


def dump_mrjob_conf(conf: Mapping[str, Any], f: Any) -> None:
    """Write a configuration to an open text file as JSON, which is also valid YAML."""
    if "Cleared(" in repr(conf):
        raise ConfigError("dump_mrjob_conf cannot write !clear; write that file as text")
    json.dump(conf, f, indent=2)
    f.flush()


def combine_values(*values: Any) -> Any:
    """Return the last value that is not None."""
    return next((value for value in reversed(values) if value is not None), None)


def combine_lists(*seqs: Any) -> list[Any]:
    """Concatenate sequences, skipping None. A string or other single value counts as one item."""
    joined: list[Any] = []
    for seq in seqs:
        if isinstance(seq, Iterable) and not isinstance(seq, str | bytes | dict):
            joined += seq
        elif seq is not None:
            joined.append(seq)
    return joined


def combine_cmds(*cmds: Any) -> list[str] | None:
    """Return the last command that is not None, as a list of arguments."""
    last = combine_values(*cmds)
    if last is None:
        return None
    return shlex_split(last) if isinstance(last, str) else [*last]


def combine_dicts(*dicts: Mapping[Any, Any] | None) -> dict[Any, Any]:
    """Merge dicts. Later values take precedence, and ``Cleared(None)`` removes its key."""
    merged = {key: value for each in dicts for key, value in (each or {}).items()}
    return {
        key: value.value if isinstance(value, Cleared) else value
        for key, value in merged.items()
        if not (isinstance(value, Cleared) and value.value is None)
    }


def combine_envs(*envs: Mapping[str, Any] | None) -> dict[str, str]:
    """Merge several environments. Later values of ``*PATH`` variables are prepended."""
    return functools.reduce(merge_variables, filter(None, envs), {})


combine_local_envs = combine_envs


def combine_jobconfs(*jobconfs: Mapping[str, Any] | None) -> dict[str, str]:
    """Merge job settings and format their values as Hadoop does. None removes a setting."""
    return {
        name: str(value).lower() if isinstance(value, bool) else str(value)
        for name, value in combine_dicts(*jobconfs).items()
        if value is not None
    }


def combine_paths(*paths: str | None) -> str | None:
    """Return the last path that is not None, with ``~`` and environment variables expanded."""
    last = combine_values(*paths)
    return None if last is None else expand_path(last)


def combine_path_lists(*path_seqs: Any) -> list[str]:
    """Concatenate lists of paths, expanding ``~``, environment variables and glob patterns."""
    return _merge_paths(None, combine_lists(*path_seqs))


def combine_opts(combiners: Mapping[str, Any], *opts_list: Any) -> dict[str, Any]:
    """Merge option dicts with the functions in ``combiners``, or else :func:`combine_values`."""
    values: dict[str, list[Any]] = {}
    for opts in opts_list:
        for name, value in (opts or {}).items():
            is_cleared = isinstance(value, Cleared)
            values[name] = [value.value] if is_cleared else [*values.get(name, ()), value]
    return {name: (combiners.get(name) or combine_values)(*each) for name, each in values.items()}


def merge_variables(former: Mapping[str, str], later: Mapping[str, Any]) -> dict[str, str]:
    """Merge two environments. Values of ``*PATH`` variables in ``later`` are prepended."""
    joined = dict(former)
    for name, value in later.items():
        if isinstance(value, Cleared):
            joined.pop(name, None)
            value = value.value
        if value is None:
            continue
        before = joined.get(name) if name.endswith("PATH") else None
        joined[name] = f"{value}{os.pathsep}{before}" if before else str(value)
    return joined


def _merge_cmdenv(former: dict[str, str] | None, later: Any) -> dict[str, str]:
    return merge_variables(former or {}, _as_mapping(later))


def _merge_jobconf(former: dict[str, Any] | None, later: Any) -> dict[str, Any]:
    values = {
        name: value.value if isinstance(value, Cleared) else value
        for name, value in _as_mapping(later).items()
    }
    return {k: v for k, v in {**(former or {}), **values}.items() if v is not None}


def _merge_list(former: list[str] | None, later: Any) -> list[str]:
    if isinstance(later, Cleared):
        former = None
        later = later.value
    if later is None:
        later = []
    elif not isinstance(later, list):
        later = [later]
    return [*(former or []), *map(str, later)]


def _merge_paths(former: list[str] | None, later: Any) -> list[str]:
    paths = _merge_list(None, later)
    before = [] if isinstance(later, Cleared) else former or []
    return [*before, *(match for path in paths for match in _expand_pattern(expand_path(path)))]


def _expand_pattern(path: str) -> list[str]:
    return sorted(glob.glob(path)) or [path]


def _merge_text(former: str | None, later: Any) -> str | None:
    later = later.value if isinstance(later, Cleared) else later
    return former if later is None else str(later)


def _merge_number(former: int | None, later: Any) -> int | None:
    text = _merge_text(None, later)
    return former if text is None else int(text)


def _as_mapping(value: Any) -> Mapping[str, Any]:
    value = value.value if isinstance(value, Cleared) else value
    if value is not None and not isinstance(value, Mapping):
        raise TypeError(f"{value!r} is not a mapping of names to values")
    return value or {}


_MERGERS: Mapping[str, Callable[[Any, Any], Any]] = {
    "cmdenv": _merge_cmdenv,
    "jobconf": _merge_jobconf,
    "upload_files": _merge_paths,
    "upload_dirs": _merge_paths,
    "upload_archives": _merge_paths,
    "py_files": _merge_paths,
    "setup": _merge_list,
    "sh_bin": _merge_text,
    "label": _merge_text,
    "num_cores": _merge_number,
}
"""Maps each supported option to the function that merges a later value into an earlier one."""


def _read_sections(
    path: str, section: str, seen: set[str]
) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield (path, runner options) for each file that a file includes, and then for the file."""
    real_path = os.path.realpath(path)
    if real_path in seen:
        return
    seen.add(real_path)
    content = _check_mapping(path, _parse_file(path))
    includes = content.get("include") or []
    for included in [includes] if isinstance(includes, str) else includes:
        included_path = os.path.join(os.path.dirname(real_path), expand_path(included))
        yield from _read_sections(included_path, section, seen)
    runners = _check_mapping(path, content.get("runners"))
    yield path, _check_mapping(path, runners.get(section))


def _check_mapping(path: str, value: Any) -> Mapping[str, Any]:
    if value is not None and not isinstance(value, Mapping):
        raise ConfigError(
            f"{path} must have `runners:`, the runners below it, and the options below each "
            f"runner; one of these levels is {value!r} instead"
        )
    return dict(_move_clear_tags((value or {}).items()))


def _move_clear_tags(items: Iterable[tuple[Any, Any]]) -> Iterator[tuple[Any, Any]]:
    """Move ``!clear`` tags from a mapping's keys to the corresponding values."""
    for name, value in items:
        if isinstance(name, Cleared):
            yield name.value, value if isinstance(value, Cleared) else Cleared(value)
        else:
            yield name, value


def _parse_file(path: str) -> Any:
    try:
        with open(path, encoding="utf-8") as file:
            text = file.read()
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from error
    try:
        return json.loads(text)
    except ValueError:
        # The file is not JSON, so try YAML.
        pass
    try:
        import yaml
    except ImportError:
        raise ConfigError(
            f"{path} is in YAML; to read it, run pip install pyyaml, or ignore the "
            "file with --no-conf"
        ) from None

    class ConfLoader(yaml.SafeLoader):  # type: ignore[misc, unused-ignore]
        """A YAML loader that supports the ``!clear`` tag."""

    def cleared(loader: Any, node: Any) -> Cleared:
        if isinstance(node, yaml.MappingNode):
            return Cleared(loader.construct_mapping(node, deep=True))
        if isinstance(node, yaml.SequenceNode):
            return Cleared(loader.construct_sequence(node, deep=True))
        return Cleared(yaml.safe_load(node.value))

    ConfLoader.add_constructor("!clear", cleared)
    try:
        return yaml.load(text, ConfLoader)
    except yaml.YAMLError as error:
        raise ConfigError(f"{path} is neither YAML nor JSON: {error}") from None
