"""A guard for tests that read from servers: nothing but this machine is reached.

Whoever reads from a store that is set up wrongly may ask elsewhere: the machines of a cloud for
credentials, or a provider for a bucket. Here each such try is an error before anything is sent.
Python tells an audit hook of each connection and each look-up of a name. Processes that are started
meanwhile get the guard by PYTHONPATH, from ``loopback/sitecustomize.py``.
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


def is_here(host: object) -> bool:
    """Whether it is a host on this machine; None and "" are."""
    if isinstance(host, bytes):
        host = host.decode("ascii", "replace")
    if host in (None, "", "localhost"):
        return True
    try:
        return ipaddress.ip_address(str(host)).is_loopback
    except ValueError:
        return False


def _look(event: str, args: tuple[object, ...]) -> None:
    if _state["on"] and event in _EVENTS:
        where = args[_EVENTS[event]]
        if event == "socket.getaddrinfo":
            where = (where,)
        if isinstance(where, tuple) and not is_here(where[0]):  # others are sockets in files
            raise AssertionError(f"a test wanted to reach {where[0]!r}")


def turn_on() -> None:
    """From now on, in this process and those that it forks."""
    if not _state["set"]:
        sys.addaudithook(_look)
        _state["set"] = True
    _state["on"] = True


@contextlib.contextmanager
def refusing() -> Iterator[str]:
    """A port of this machine at which nobody listens, and nobody else can meanwhile."""
    with socket.socket() as own:
        own.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{own.getsockname()[1]}"


@contextlib.contextmanager
def loopback_only() -> Iterator[None]:
    """For as long as this lasts, here and in what is started meanwhile.

    Besides, whoever asks for S3 without saying where is led to a port of this machine at which
    nobody listens, and credentials are asked for nowhere.
    """
    import pytest  # late: no process that is started needs it

    with pytest.MonkeyPatch.context() as patch, refusing() as nobody:
        for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
            patch.delenv(name)
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("AWS_CONFIG_FILE", os.devnull)
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", os.devnull)
        patch.setenv("AWS_ENDPOINT_URL", f"http://{nobody}")
        patch.setenv("AWS_DEFAULT_REGION", "eu-west-1")
        patch.setenv("PYTHONPATH", str(FOLDER), prepend=os.pathsep)
        turn_on()
        try:
            yield
        finally:
            _state["on"] = False
