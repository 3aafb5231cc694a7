"""Decides which requests to the dashboard are allowed.

A link ends in ``#`` and a key. Browsers never send that part, so it is in no log, and no proxy
sees it. The page's script sends the key once, and gets a *session* for it. The script stores the
session for its own address, including the port. Cookies are not used: a browser would send them
to every other server on this host, and also with requests from other sites.

The browser's headers must also be right. The requested host must be this one (otherwise another
site's domain that points here could read the page), and the request must come from the page
itself.
"""

from __future__ import annotations

import hashlib
import secrets
import threading
from collections import OrderedDict
from collections.abc import Iterable
from typing import Protocol
from urllib.parse import urlsplit

KEY_BYTES = 32


KEYS_MAX = 200
"""How many unused links, and how many sessions, are kept. The longest unused are dropped first."""


LOOPBACK = frozenset({"127.0.0.1", "localhost", "::1"})


class Headers(Protocol):
    """The headers of a request. Names can be in upper or lower case."""

    def get(self, name: str, /) -> str | None: ...


class SessionStore:
    """The valid links and sessions. Safe to use from many threads.

    Args:
        host_names: names under which a proxy serves the page, besides those of loopback.
    """

    def __init__(self, host_names: Iterable[str] = ()) -> None:
        self._proxy_hosts = frozenset(name.lower().strip("[]") for name in host_names)
        self._lock = threading.Lock()
        self._links: OrderedDict[bytes, None] = OrderedDict()
        self._sessions: OrderedDict[bytes, None] = OrderedDict()

    def new_key(self) -> str:
        """A new key for a link, which works once."""
        return self._issue(self._links)

    def redeem(self, key: str) -> str | None:
        """Exchange a link's key for a session. Returns None if it is invalid or was used before."""
        with self._lock:
            if self._links.pop(_digest(key), key) is not None:
                return None
        return self._issue(self._sessions)

    def is_valid(self, session: str) -> bool:
        with self._lock:
            is_known = _digest(session) in self._sessions
            if is_known:
                self._sessions.move_to_end(_digest(session))
            return is_known

    def _issue(self, keys: OrderedDict[bytes, None]) -> str:
        key = secrets.token_urlsafe(KEY_BYTES)
        with self._lock:
            keys[_digest(key)] = None
            if len(keys) > KEYS_MAX:
                keys.popitem(last=False)
        return key

    def refusal(self, headers: Headers, *, opens_page: bool) -> str | None:
        """Why a request must be refused whatever its session, or None.

        Args:
            opens_page: whether it only opens the page, which has no data: other sites can do so.
        """
        host = headers.get("Host") or ""
        if host_name(host) not in LOOPBACK | self._proxy_hosts:
            return (
                f"this page does not accept the host name {host_name(host)[:100]!r}. If a proxy "
                "serves it under that name, start the dashboard with --host-name"
            )
        if opens_page:
            return None
        site = headers.get("Sec-Fetch-Site")
        if site is not None:
            return None if site == "same-origin" else "requests from other sites are not allowed"
        origin = headers.get("Origin")
        if origin is None or urlsplit(origin).netloc.lower() == host.lower():
            return None
        return (
            None
            if host_name(urlsplit(origin).netloc) in self._proxy_hosts
            else "requests from other sites are not allowed"
        )


def _digest(key: str) -> bytes:
    """The digest to look up, so that the time of a look-up reveals nothing about the key."""
    return hashlib.sha256(key.encode("utf-8", "replace")).digest()


def host_name(host: str) -> str:
    """The name without the port, in lower case; "" if it is invalid."""
    try:
        return urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return ""
