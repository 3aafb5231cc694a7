"""Defines the values that identify nodes and blocks: ring identifiers, addresses and digests.

The ring is the circle 0 … 2**160 - 1 (Stoica et al., SIGCOMM 2001, section 4.2).
:func:`identifier_of` is the only way to turn a name into an :data:`Identifier`, so nothing is
hashed twice by mistake.

The hash functions are CPython's built-in implementations, which ``hashlib`` uses for BLAKE2 and
when OpenSSL is missing. They are imported directly because ``import hashlib`` loads OpenSSL, which
costs three milliseconds in every process of a small job. If Python was built without them, they are
imported from ``hashlib``.
"""

import ipaddress
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, NewType

import msgspec

from map_reduce.errors import ConfigError

if TYPE_CHECKING:
    from hashlib import blake2b, sha1, sha256
else:
    try:
        from _blake2 import blake2b
        from _sha1 import sha1

        try:
            from _sha2 import sha256
        except ImportError:  # before Python 3.12
            from _sha256 import sha256
    except ImportError:
        from hashlib import blake2b, sha1, sha256

__all__ = [
    "CHUNK_BYTES",
    "DIGEST_BYTES",
    "RING_BITS",
    "RING_SIZE",
    "UNCHECKED",
    "Address",
    "Identifier",
    "Member",
    "blake2b",
    "digest_of",
    "distance",
    "identifier_of",
    "in_arc",
    "in_open_arc",
    "new_digest",
    "sha1",
    "sha256",
]

DIGEST_BYTES = 16
CHUNK_BYTES = 1 << 20
"""Size of the chunks in which blocks are sent and hashed."""

UNCHECKED = bytes(DIGEST_BYTES)
"""Placeholder digest for a block that never leaves an embedded node, and so is not verified."""

RING_BITS = 160
RING_SIZE = 1 << RING_BITS

_NOT_IN_HOSTS = frozenset("[]/@ \t\r\n")


def new_digest() -> blake2b:
    """Return an incremental hasher whose ``digest()`` equals :func:`digest_of` of all its data."""
    return blake2b(digest_size=DIGEST_BYTES)


def digest_of(data: bytes | bytearray | memoryview) -> bytes:
    """Return the 16-byte BLAKE2b digest that detects corrupt or mixed-up blocks (about 1 GB/s)."""
    return blake2b(data, digest_size=DIGEST_BYTES).digest()


Identifier = NewType("Identifier", int)


def identifier_of(name: str) -> Identifier:
    """Return the ring position of a name, such as an address, block name or job id: its SHA-1."""
    digest = sha1(name.encode(), usedforsecurity=False).digest()
    return Identifier(int.from_bytes(digest, "big"))


_address_identifier = lru_cache(maxsize=1 << 18)(identifier_of)


def in_open_arc(after: Identifier, x: Identifier, before: Identifier) -> bool:
    """Return whether x lies strictly inside the clockwise arc from ``after`` to ``before``.

    If both ends are equal, the arc is the whole circle except for that point (Zave's ``btw``).
    """
    if after < before:
        return after < x < before
    return after < x or x < before if x != after else False


def in_arc(after: Identifier, x: Identifier, upto: Identifier) -> bool:
    """Return whether x lies in the half-open arc (after, upto], which ``upto`` owns."""
    return x == upto or in_open_arc(after, x, upto)


def distance(start: Identifier, end: Identifier) -> int:
    """Return the clockwise distance from ``start`` to ``end``."""
    return (end - start) % RING_SIZE


class Address(msgspec.Struct, frozen=True, array_like=True, order=True, dict=True, cache_hash=True):
    """The address at which a node listens."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @cached_property
    def identifier(self) -> Identifier:
        return _address_identifier(str(self))

    @cached_property
    def is_loopback(self) -> bool:
        """Whether this is a loopback address. Host names other than localhost never count."""
        if self.host == "localhost":
            return True
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False

    @classmethod
    def parse(cls, text: str) -> "Address":
        """Parse ``HOST:PORT`` or ``[IPV6]:PORT``.

        Raises:
            ConfigError: the string is not a valid address.
        """
        host, colon, port = text.rpartition(":")
        if host.startswith("[") and host.endswith("]"):
            host = host[1:-1]
        elif ":" in host:
            colon = ""
        if not host or set(host) & _NOT_IN_HOSTS:
            colon = ""
        if not colon or not (port.isascii() and port.isdigit() and int(port[:6]) < 65536):
            raise ConfigError(f"{text!r} is not an address; write HOST:PORT, as in 127.0.0.1:9000")
        return cls(host, int(port))


class Member(msgspec.Struct, frozen=True, array_like=True, order=True, dict=True, cache_hash=True):
    """One run of a node. After a restart at the same address, the node is a different member.

    ``incarnation`` changes at each start, and is larger than all earlier incarnations.
    """

    address: Address
    incarnation: int

    @cached_property
    def identifier(self) -> Identifier:
        return self.address.identifier

    def __str__(self) -> str:
        return str(self.address)
