"""Resolves host names with a deadline.

The system resolver has no timeout, so each lookup runs in its own thread, and callers wait for the
result until their deadline. At most one lookup per name, and ``LOOKUPS_MAX`` in total, run
concurrently. Results are cached for ``CACHE_S``. IP addresses and ``localhost`` need no lookup.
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
    """A DNS lookup. Once ``done`` is set, it holds either the addresses or the error."""

    def __init__(self) -> None:
        self.done = threading.Event()
        self.addresses: tuple[str, ...] = ()
        self.error: OSError | None = None
        self.at_s = 0.0


def resolve_host(host: str) -> tuple[str, ...]:
    """Return a host's IP addresses, in the order that the system's resolver gives them.

    This can block for a long time. Raises OSError if the lookup fails.
    """
    entries = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return tuple(dict.fromkeys(str(sockaddr[0]) for *_, sockaddr in entries))


class Resolver:
    """Resolves host names, and caches the results. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lookups: dict[str, _Lookup] = {}
        self._running = 0

    def addresses(self, host: str, deadline: float) -> tuple[str, ...]:
        """Return a host's IP addresses, in order of preference.

        Raises:
            TimeoutError: the lookup missed the deadline, or too many lookups are already running.
            OSError: the name cannot be resolved.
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
    """Return whether ``host`` is an IP address rather than a host name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_own_address(address: str) -> bool:
    """Return whether this machine can bind the IP address. No packets are sent."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True
