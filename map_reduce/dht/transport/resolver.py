"""Look up the addresses of host names, under a deadline.

The system's resolver has no timeout. So each name is looked up in its own thread, at most once
at a time per name and ``LOOKUPS_MAX`` in total, and callers wait for the answer until their
deadline. Answers are kept for ``CACHE_S``. Addresses and ``localhost`` are not looked up.
"""

from __future__ import annotations

import errno
import ipaddress
import socket
import threading
import time

CACHE_S = 10.0
LOOKUPS_MAX = 16
CACHED_NAMES_MAX = 1024
_LOCALHOST = ("127.0.0.1", "::1")


class _Lookup:
    """The result for a name, once ``done`` is set: addresses, or the error."""

    def __init__(self) -> None:
        self.done = threading.Event()
        self.addresses: tuple[str, ...] = ()
        self.error: OSError | None = None
        self.at_s = 0.0


def resolve_host(host: str) -> tuple[str, ...]:
    """The addresses of a name, in the system's order. Raises OSError. Can take long."""
    entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return tuple(dict.fromkeys(str(sockaddr[0]) for *_, sockaddr in entries))


class Resolver:
    """Looks up host names. Safe to use from many threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lookups: dict[str, _Lookup] = {}
        self._running = 0

    def addresses(self, host: str, deadline: float) -> tuple[str, ...]:
        """The addresses of a host, best first.

        Raises:
            TimeoutError: not known before the deadline, or too many names are being looked up.
            OSError: there is no such name.
        """
        if host == "localhost":
            return _LOCALHOST
        if is_ip_address(host):
            return (host,)
        lookup = self._start_lookup(host)
        if not lookup.done.wait(max(0.0, deadline - time.monotonic())):
            raise TimeoutError(f"looking up the name {host!r}: time limit reached")
        if lookup.error is not None:
            raise OSError(f"the name {host!r} has no address ({lookup.error})")
        return lookup.addresses

    def _start_lookup(self, host: str) -> _Lookup:
        with self._lock:
            lookup = self._lookups.get(host)
            if lookup is not None and not self._is_expired(lookup):
                return lookup
            if self._running >= LOOKUPS_MAX:
                raise TimeoutError(f"{LOOKUPS_MAX} other names are being looked up")
            lookup = _Lookup()
            thread = threading.Thread(
                target=self._resolve, args=(host, lookup), name="map_reduce lookup", daemon=True
            )
            thread.start()
            self._running += 1
            self._lookups.pop(host, None)
            self._lookups[host] = lookup
            if len(self._lookups) > CACHED_NAMES_MAX:
                del self._lookups[next(iter(self._lookups))]
            return lookup

    @staticmethod
    def _is_expired(lookup: _Lookup) -> bool:
        return lookup.done.is_set() and time.monotonic() - lookup.at_s > CACHE_S

    def _resolve(self, host: str, lookup: _Lookup) -> None:
        try:
            lookup.addresses = resolve_host(host)
        except (OSError, UnicodeError) as error:
            lookup.error = error if isinstance(error, OSError) else OSError(str(error))
        finally:
            lookup.at_s = time.monotonic()
            with self._lock:
                self._running -= 1
            lookup.done.set()


def is_ip_address(host: str) -> bool:
    """Whether the host is an address rather than a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_own_address(address: str) -> bool:
    """Whether this machine can listen at the address; nothing is sent."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True
