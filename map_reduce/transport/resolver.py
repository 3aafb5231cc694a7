"""Look up the addresses of host names, under a deadline.

The system's resolver has no timeout. So each name is looked up in its own thread, at most once
at a time per name and ``LOOKUPS_MAX`` in total, and callers wait for the answer until their
deadline. Answers are kept for ``KEPT_S``. Addresses and ``localhost`` are not looked up.
"""

from __future__ import annotations

import errno
import ipaddress
import threading
import time

KEPT_S = 10.0
LOOKUPS_MAX = 16
NAMES_KEPT_MAX = 1024
_LOCALHOST = ("127.0.0.1", "::1")


class _Answer:
    """The result for a name, once ``known`` is set: addresses, or the error."""

    def __init__(self) -> None:
        self.known = threading.Event()
        self.addresses: tuple[str, ...] = ()
        self.error: OSError | None = None
        self.at_s = 0.0


def ask_the_system(host: str) -> tuple[str, ...]:
    """The addresses of a name, in the system's order. Raises OSError. Can take long."""
    import socket  # late: a node in a script has no network

    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return tuple(dict.fromkeys(str(sockaddr[0]) for *_, sockaddr in found))


class Resolver:
    """Looks up host names. Safe to use from many threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._answers: dict[str, _Answer] = {}
        self._looking = 0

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
        answer = self._answer(host)
        if not answer.known.wait(max(0.0, deadline - time.monotonic())):
            raise TimeoutError(f"looking up the name {host!r}: time limit reached")
        if answer.error is not None:
            raise OSError(f"the name {host!r} has no address ({answer.error})")
        return answer.addresses

    def _answer(self, host: str) -> _Answer:
        with self._lock:
            answer = self._answers.get(host)
            if answer is not None and not self._is_old(answer):
                return answer
            if self._looking >= LOOKUPS_MAX:
                raise TimeoutError(f"{LOOKUPS_MAX} other names are being looked up")
            answer = _Answer()
            thread = threading.Thread(
                target=self._find, args=(host, answer), name="map_reduce lookup", daemon=True
            )
            thread.start()
            self._looking += 1
            self._answers.pop(host, None)
            self._answers[host] = answer
            if len(self._answers) > NAMES_KEPT_MAX:
                del self._answers[next(iter(self._answers))]
            return answer

    @staticmethod
    def _is_old(answer: _Answer) -> bool:
        return answer.known.is_set() and time.monotonic() - answer.at_s > KEPT_S

    def _find(self, host: str, answer: _Answer) -> None:
        try:
            answer.addresses = ask_the_system(host)
        except (OSError, UnicodeError) as error:
            answer.error = error if isinstance(error, OSError) else OSError(str(error))
        finally:
            answer.at_s = time.monotonic()
            with self._lock:
                self._looking -= 1
            answer.known.set()


def is_ip_address(host: str) -> bool:
    """Whether the host is an address rather than a name."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_own_address(address: str) -> bool:
    """Whether this machine can listen at the address; nothing is sent."""
    import socket  # late: see ask_the_system

    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True
