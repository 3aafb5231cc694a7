"""Calls the user's ssh, and reads its messages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

OPTIONS = (
    "BatchMode=yes",  # the questions of several hosts would mix on the terminal
    *("ClearAllForwardings=yes", "RemoteCommand=none"),
    "LogLevel=INFO",  # at which failed logins and connections are logged
    "ControlPersist=no",  # which would also hide the messages of a jump host
)

REFUSALS = {
    "IDENTIFICATION HAS CHANGED": "a host key has changed; run ssh {name} to see which, find out "
    "why, and correct known_hosts",
    "Host key verification failed": "run ssh {name} once, and check and accept its host key",
    "Permission denied (publickey": "load your key with ssh-add, or install it with ssh-copy-id "
    "{name}",
    "Permission denied (": "if it asks for a password or a second factor, set ControlMaster and "
    "ControlPath in ~/.ssh/config, and log in once with ssh {name}",
}
"""What to do if a server answers but there is no login, by the words in the message of ssh."""

RAISE_TIMEOUT = "if the login is slow, raise ConnectTimeout in ~/.ssh/config"

FORBIDDEN = "administratively prohibited"
"""The reason that a server gives if it does not permit a forwarding."""

NOT_OPENED = "Session open refused by peer"
"""All that a master tells if its server has not made a connection."""

_CONSEQUENCE = re.compile(
    "closed by UNKNOWN|to UNKNOWN port|kex_exchange_identification|stdio forwarding failed"
)
"""With a jump host, such lines follow the one that tells the cause."""

_TIMEOUT = re.compile("timed out during banner exchange|connect to host .* timed out")


def name_ssh(program: Sequence[str], config: str) -> list[str]:
    """Return the words that run the user's ssh. ``config``: a file, or "" for the usual ones."""
    return [*program, *(("-F", config) if config else ())]


def begin_ssh_command(program: Sequence[str], config: str, options: Iterable[str]) -> list[str]:
    """Return the words before the host's name."""
    return [
        *name_ssh(program, config),
        *(word for option in (*OPTIONS, *options) for word in ("-o", option)),
    ]


def find_cause(output: str, status: int | None) -> str:
    """Return the line that says why ssh has ended."""
    lines = [line.strip() for line in output.splitlines() if line.strip()]
    causes = [line for line in lines if not _CONSEQUENCE.search(line)]
    if causes and f"Stdio forwarding request failed: {NOT_OPENED}" in causes[-1]:
        return "its jump host cannot connect to it, or forbids that"
    if lines and not causes:
        return "its jump host or proxy did not connect to it"
    return (causes or [f"status {status}"])[-1]


def explain_timeout(output: str, limit_s: int) -> str:
    """Return a cause that names ``ConnectTimeout`` if ssh has reached it; else ""."""
    return f"no answer within the ConnectTimeout of {limit_s} s" if _TIMEOUT.search(output) else ""


def explain_refusal(name: str, output: str, cause: str) -> str:
    """Return what to do if a server has answered, but there is no login; else ""."""
    for words, cure in REFUSALS.items():
        if words in output:
            return f"ssh cannot log in ({cause}); {cure.format(name=name)}"
    if FORBIDDEN in output and "stdio forwarding failed" in output:
        return (
            f"its jump host forbids forwarding ({cause}); allow it there (AllowTcpForwarding in "
            "sshd_config), or work on the jump host"
        )
    return ""


def make_printable(text: str) -> str:
    """The text of a host must not control the terminal."""
    return "".join(sign if sign.isprintable() else "?" for sign in text)
