"""A guard that prevents tests which read from servers from contacting any other machine.

A misconfigured storage client might contact a cloud's metadata service for credentials, or a real
provider for a bucket. An audit hook sees every connection and name lookup, and raises an error for
such an attempt before anything is sent. Subprocesses load the guard through PYTHONPATH, from
``loopback/sitecustomize.py``.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

FOLDER = Path(__file__).parent / "loopback"
_EVENTS = {"socket.connect": 1, "socket.sendto": 1, "socket.sendmsg": 1, "socket.getaddrinfo": 0}
_state = {"on": False, "set": False}


def is_loopback_host(host: object) -> bool:
    """Return whether ``host`` is a loopback host. None and "" count as loopback."""
    if isinstance(host, bytes):
        host = host.decode("ascii", "replace")
    if host in (None, "", "localhost"):
        return True
    try:
        return ipaddress.ip_address(str(host)).is_loopback
    except ValueError:
        return False


def _audit(event: str, args: tuple[object, ...]) -> None:
    if _state["on"] and event in _EVENTS:
        where = args[_EVENTS[event]]
        if event == "socket.getaddrinfo":
            where = (where,)
        # An address that is not a tuple is the path of a Unix socket, which is always local.
        if isinstance(where, tuple) and not is_loopback_host(where[0]):
            raise AssertionError(f"a test wanted to reach {where[0]!r}")


def enable_guard() -> None:
    """Enable the guard in this process and its forked children."""
    if not _state["set"]:
        sys.addaudithook(_audit)
        _state["set"] = True
    _state["on"] = True


@contextlib.contextmanager
def closed_port() -> Iterator[str]:
    """Reserve a loopback port that refuses connections, and yield its address."""
    with socket.socket() as own:
        own.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{own.getsockname()[1]}"


@contextlib.contextmanager
def loopback_only() -> Iterator[None]:
    """Block non-loopback traffic in this process and in subprocesses started inside the block.

    Also point the default S3 endpoint at a closed local port, and disable credential lookups.
    """
    # Imported lazily, because subprocesses that load the guard do not need pytest.
    import pytest

    with pytest.MonkeyPatch.context() as patch, closed_port() as nobody:
        for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
            patch.delenv(name)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
        patch.setenv("AWS_ENDPOINT_URL", f"http://{nobody}")
        patch.setenv("AWS_DEFAULT_REGION", "eu-west-1")
        patch.setenv("PYTHONPATH", str(FOLDER), prepend=os.pathsep)
        enable_guard()
        try:
            yield
        finally:
            _state["on"] = False
