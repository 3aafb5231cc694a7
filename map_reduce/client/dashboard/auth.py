"""Authenticates requests to the dashboard.

A dashboard link has a one-time key in its URL fragment, after ``#``. Browsers never send the
fragment, so the key does not appear in logged or proxied URLs. The page's JavaScript exchanges the
key for a *session* token, and stores the token for its own origin, which includes the port. Cookies
are not used, because a browser would send them to every other server on this host, and also with
cross-site requests.

The request headers are checked as well. The requested host must be this one, since otherwise a site
whose domain resolves to this host could read the page (DNS rebinding). The request must also come
from the page itself.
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
"""Maximum number of unused links, and of sessions. The least recently used are evicted first."""


LOOPBACK = frozenset({"127.0.0.1", "localhost", "::1"})


class Headers(Protocol):
    """The headers of an HTTP request, with case-insensitive names."""

    def get(self, name: str, /) -> str | None: ...


class SessionStore:
    """Stores the dashboard's valid link keys and session tokens. Thread-safe.

    Args:
        host_names: the host names under which a proxy serves the page, in addition to loopback
            names.
    """

    def __init__(self, host_names: Iterable[str] = ()) -> None:
        self._proxy_hosts = frozenset(name.lower().strip("[]") for name in host_names)
        self._lock = threading.Lock()
        self._links: OrderedDict[bytes, None] = OrderedDict()
        self._sessions: OrderedDict[bytes, None] = OrderedDict()

    def new_key(self) -> str:
        """Issue a one-time key for a link."""
        return self._issue_key(self._links)

    def exchange_key_for_token(self, key: str) -> str | None:
        """Exchange a link's key for a session token. Return None if the key is invalid or used."""
        with self._lock:
            if self._links.pop(_digest(key), key) is not None:
                return None
        return self._issue_key(self._sessions)

    def is_valid(self, session: str) -> bool:
        with self._lock:
            is_known = _digest(session) in self._sessions
            if is_known:
                self._sessions.move_to_end(_digest(session))
            return is_known

    def _issue_key(self, keys: OrderedDict[bytes, None]) -> str:
        key = secrets.token_urlsafe(KEY_BYTES)
        with self._lock:
            keys[_digest(key)] = None
            if len(keys) > KEYS_MAX:
                keys.popitem(last=False)
        return key

    def rejection_reason(self, headers: Headers, *, opens_page: bool) -> str | None:
        """Return why a request must be rejected regardless of its session, or else None.

        Args:
            opens_page: whether the request only loads the static page. That contains no data, so
                cross-site requests are allowed.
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
        if host_name(urlsplit(origin).netloc) in self._proxy_hosts:
            return None
        return "requests from other sites are not allowed"


def _digest(key: str) -> bytes:
    """Hash a key for lookups, so that the lookup's timing reveals nothing about stored keys."""
    return hashlib.sha256(key.encode("utf-8", "replace")).digest()


def host_name(host: str) -> str:
    """Return the lowercase host name without its port, or "" if ``host`` is invalid."""
    try:
        return urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return ""
