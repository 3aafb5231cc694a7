"""Reads the settings of a job for programs.

Hadoop passes settings to tasks as environment variables, with ``_`` for special characters. Some
settings have an old and a new name, and both work.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any

_RENAMED = {
    "map.input.file": "mapreduce.map.input.file",
    "map.input.length": "mapreduce.map.input.length",
    "map.input.start": "mapreduce.map.input.start",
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
    """The setting's name, and its other name if it has two."""
    others = [
        new if setting == old else old for old, new in _RENAMED.items() if setting in (old, new)
    ]
    return (setting, *others)


def jobconf_to_env(settings: Mapping[str, Any]) -> dict[str, str]:
    """The environment variables for these settings."""
    return {
        re.sub(r"\W", "_", name): str(value).lower() if isinstance(value, bool) else str(value)
        for setting, value in settings.items()
        for name in jobconf_aliases(setting)
    }


def jobconf_from_env(variable: str, default: Any = None) -> Any:
    """A setting of the job, inside a task. For example, ``mapreduce.map.input.file`` is the file of
    the current line."""
    for name in jobconf_aliases(variable):
        if (value := os.environ.get(re.sub(r"\W", "_", name))) is not None:
            return value
    return default


def jobconf_from_dict(jobconf: Mapping[str, Any], name: str, default: Any = None) -> Any:
    """The value of a setting in ``jobconf``, under either name."""
    return next((jobconf[known] for known in jobconf_aliases(name) if known in jobconf), default)
