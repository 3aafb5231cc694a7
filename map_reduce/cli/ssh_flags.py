"""Reads the flags that control how ssh is invoked."""

from __future__ import annotations

import argparse
import os
import shlex
from typing import Any

from map_reduce.errors import ConfigError


def read_ssh_flags(options: argparse.Namespace) -> dict[str, Any]:
    """Return the ``ssh`` and ``ssh_config`` options that were given. Raises ConfigError."""
    changes: dict[str, Any] = {}
    if options.ssh is not None:
        try:
            changes["ssh"] = tuple(shlex.split(options.ssh)) or ("ssh",)
        except ValueError as error:
            raise ConfigError(f"--ssh is not a command: {error}") from error
    if options.ssh_config is not None:
        if options.ssh_config and not os.path.exists(options.ssh_config):
            raise ConfigError(f"--ssh-config {options.ssh_config}: there is no such file")
        changes["ssh_config"] = options.ssh_config and os.path.abspath(options.ssh_config)
    return changes
