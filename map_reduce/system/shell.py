"""Formats the commands that messages ask users to run."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence

from map_reduce.system import IS_WINDOWS


def format_command(words: Sequence[str], variables: Mapping[str, str] = {}) -> str:
    """Return a command with its environment variables, for a POSIX shell or for PowerShell."""
    if not IS_WINDOWS:
        settings = (f"{name}={shlex.quote(value)} " for name, value in variables.items())
        return "".join(settings) + shlex.join(words)
    settings = (
        f"$env:{name}={_quote_for_powershell(value)}; " for name, value in variables.items()
    )
    quoted = (word if shlex.quote(word) == word else _quote_for_powershell(word) for word in words)
    return "".join(settings) + " ".join(quoted)


def _quote_for_powershell(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"
