"""Gives programs access to Hadoop-style job settings (``jobconf``).

Hadoop passes settings to tasks as environment variables, replacing special characters with ``_``.
Some settings have both an old and a new name, and either one works.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from typing import Any

_RENAMED = {
    "map.input.file": "mapreduce.map.input.file",
    "map.input.length": "mapreduce.map.input.length",
    "map.input.start": "mapreduce.map.input.start",
    "job.local.dir": "mapreduce.job.local.dir",
    "mapred.cache.archives": "mapreduce.job.cache.archives",
    "mapred.cache.localArchives": "mapreduce.job.cache.local.archives",
    "mapred.cache.localFiles": "mapreduce.job.cache.local.files",
    "mapred.work.output.dir": "mapreduce.task.output.dir",
    "mapred.cache.files": "mapreduce.job.cache.files",
    "mapred.job.id": "mapreduce.job.id",
    "mapred.job.name": "mapreduce.job.name",
    "mapred.map.tasks": "mapreduce.job.maps",
    "mapred.reduce.tasks": "mapreduce.job.reduces",
    "mapred.task.id": "mapreduce.task.attempt.id",
    "mapred.task.is.map": "mapreduce.task.ismap",
    "mapred.task.partition": "mapreduce.task.partition",
    "mapred.task.timeout": "mapreduce.task.timeout",
    "mapred.tip.id": "mapreduce.task.id",
    "user.name": "mapreduce.job.user.name",
}


def jobconf_aliases(setting: str) -> tuple[str, ...]:
    """Return a setting's name, followed by its old or new alias if it has one."""
    others = [
        new if setting == old else old for old, new in _RENAMED.items() if setting in (old, new)
    ]
    return (setting, *others)


def jobconf_to_env(settings: Mapping[str, Any]) -> dict[str, str]:
    """Convert job settings to environment variables, including those for their aliases."""
    return {
        re.sub(r"\W", "_", name): str(value).lower() if isinstance(value, bool) else str(value)
        for setting, value in settings.items()
        for name in jobconf_aliases(setting)
    }


def jobconf_from_env(variable: str, default: Any = None) -> Any:
    """Look up a job setting from within a task.

    For example, ``mapreduce.map.input.file`` is the file that the current line came from.
    """
    for name in jobconf_aliases(variable):
        if (value := os.environ.get(re.sub(r"\W", "_", name))) is not None:
            return value
    return default


def jobconf_from_dict(jobconf: Mapping[str, Any], name: str, default: Any = None) -> Any:
    """Look up a setting in ``jobconf`` under either its old or its new name."""
    return next((jobconf[known] for known in jobconf_aliases(name) if known in jobconf), default)


def _version_key(version: str) -> list[int]:
    if not isinstance(version, str):
        raise TypeError(f"version must be a string such as '2.7.1', got {version!r}")
    return [int(number) for number in re.findall(r"\d+", version)]


def version_gte(version: str, cmp_version_str: str) -> bool:
    """Return whether ``version`` is equal to or newer than ``cmp_version_str``."""
    return _version_key(version) >= _version_key(cmp_version_str)


def uses_yarn(version: str) -> bool:
    """Return whether a Hadoop version includes YARN, as 0.23 and all versions from 2 onward do."""
    return version_gte(version, "0.23") and _version_key(version)[0] != 1


def map_version(version: str, version_map: Mapping[str, Any] | Sequence[tuple[Any, Any]]) -> Any:
    """Return the entry of ``version_map`` for the newest version that is at most ``version``.

    If all versions in the map are newer, return the entry for the oldest.
    """
    values = {str(since): value for since, value in dict(version_map).items()}
    if not values:
        raise ValueError("there are no versions to choose from")
    ordered = sorted(values, key=_version_key)
    reached = [since for since in ordered if version_gte(version, since)]
    return values[reached[-1] if reached else ordered[0]]


def translate_jobconf(variable: str, version: str) -> str:
    """Return the name that the given Hadoop version uses for a setting."""
    wants_new = version_gte(version, "2")
    for old, new in _RENAMED.items():
        if variable in (old, new):
            return new if wants_new else old
    return variable


def translate_jobconf_for_all_versions(variable: str) -> list[str]:
    """Return a sorted list of all names of a setting."""
    return sorted(jobconf_aliases(variable))


def translate_jobconf_dict(
    jobconf: Mapping[str, Any], hadoop_version: str | None = None
) -> dict[str, Any]:
    """Return a copy of the settings that also contains their aliases.

    If ``hadoop_version`` is given, only the aliases for that version are added.
    """
    added = {
        name: value
        for setting, value in jobconf.items()
        for name in jobconf_aliases(setting)
        if not hadoop_version or name == translate_jobconf(setting, hadoop_version)
    }
    return {**added, **jobconf}
