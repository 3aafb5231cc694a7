"""Builds command lines for the user's ssh client, and interprets its error messages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

OPTIONS = (
    # Never prompt, because prompts from several hosts would be interleaved on the terminal.
    "BatchMode=yes",
    *("ClearAllForwardings=yes", "RemoteCommand=none"),
    # INFO is the level at which ssh logs failed logins and connections.
    "LogLevel=INFO",
    # Among other effects, a persistent control master would hide a jump host's messages.
    "ControlPersist=no",
)

LOGIN_FAILURE_HINTS = {
    "IDENTIFICATION HAS CHANGED": "a host key has changed; run ssh {name} to see which, find out "
    "why, and correct known_hosts",
    "Host key verification failed": "run ssh {name} once, and check and accept its host key",
    "Permission denied (publickey": "load your key with ssh-add, or install it with ssh-copy-id "
    "{name}",
    "Permission denied (": "if it asks for a password or a second factor, set ControlMaster and "
    "ControlPath in ~/.ssh/config, and log in once with ssh {name}",
}
"""Hints for failed logins, keyed by a substring of ssh's error message."""

CONNECT_TIMEOUT_HINT = "if the login is slow, raise ConnectTimeout in ~/.ssh/config"

FORBIDDEN = "administratively prohibited"
"""The reason that an ssh server reports if it does not permit port forwarding."""

NOT_OPENED = "Session open refused by peer"
"""The only message that an ssh control master prints if its server fails to open a connection."""

_FOLLOW_ON_ERROR = re.compile(
    "closed by UNKNOWN|to UNKNOWN port|kex_exchange_identification|stdio forwarding failed"
)
"""A pattern for the follow-on errors that ssh prints after the real cause with a jump host."""

_TIMEOUT = re.compile("timed out during banner exchange|connect to host .* timed out")


def base_ssh_command(program: Sequence[str], config: str) -> list[str]:
    """Return the base ssh command. ``config`` is a configuration file, or "" for the default."""
    return [*program, *(("-F", config) if config else ())]


def ssh_command_prefix(program: Sequence[str], config: str, options: Iterable[str]) -> list[str]:
    """Return the ssh command and its options, up to but not including the host name."""
    return [
        *base_ssh_command(program, config),
        *(word for option in (*OPTIONS, *options) for word in ("-o", option)),
    ]


def find_cause(output: str, status: int | None) -> str:
    """Return the line of ssh's output that explains why it exited, or a fallback description."""
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    causes = [line for line in lines if not _FOLLOW_ON_ERROR.search(line)]
    if causes and f"Stdio forwarding request failed: {NOT_OPENED}" in causes[-1]:
        return "its jump host cannot connect to it, or forbids that"
    if lines and not causes:
        return "its jump host or proxy did not connect to it"
    return (causes or [f"status {status}"])[-1]


def explain_timeout(output: str, limit_s: int) -> str:
    """Return an explanation if ssh exceeded its ``ConnectTimeout``, or else an empty string."""
    return f"no answer within the ConnectTimeout of {limit_s} s" if _TIMEOUT.search(output) else ""


def explain_login_failure(name: str, output: str, cause: str) -> str:
    """Return a hint if a reachable server rejected the login, or an empty string otherwise."""
    for substring, hint in LOGIN_FAILURE_HINTS.items():
        if substring in output:
            return f"ssh cannot log in ({cause}); {hint.format(name=name)}"
    if FORBIDDEN in output and "stdio forwarding failed" in output:
        return (
            f"its jump host forbids forwarding ({cause}); allow it there (AllowTcpForwarding in "
            "sshd_config), or work on the jump host"
        )
    return ""


def make_printable(text: str) -> str:
    """Replace unprintable characters, so that remote output cannot control the terminal."""
    return "".join(char if char.isprintable() else "?" for char in text)
