"""Sends a secret string to workers, without putting it into any pickle.

A job's pickles reach the history, the cache and the files for replay. Searching them for a password
is not enough, because a password can be as short and common as "test". So a pickle contains only
the encrypted string and the name of its random key. The key is a known secret of the process
(``environment.py``). It is sent beside the functions that need it, in ``Functions.secrets``, which
none of these files contain.
"""

from __future__ import annotations

import functools
import hashlib
import os
from dataclasses import dataclass, field

from map_reduce.errors import ConfigError
from map_reduce.util.environment import KEY_NAME_PREFIX, known_secrets, receive_secrets

_RANDOM_BYTES = 16


@dataclass(frozen=True)
class SealedText:
    """A string that only the process that sealed it, and that process's workers, can read."""

    key_name: str
    encrypted: bytes = field(repr=False)

    def unseal(self) -> str:
        """Return the original string.

        Raises:
            ConfigError: this process does not have the key.
        """
        return apply_key(self.key_name, self.encrypted).decode("utf-8", "surrogatepass")


def seal(text: str) -> SealedText:
    """Encrypt a string with a key that is used for no other string."""
    key_name = get_key_name(text)
    return SealedText(key_name, apply_key(key_name, text.encode("utf-8", "surrogatepass")))


@functools.cache
def get_key_name(purpose: str) -> str:
    """Return the name of this process's random key for a purpose."""
    key_name = KEY_NAME_PREFIX + os.urandom(_RANDOM_BYTES).hex()
    receive_secrets(((key_name, os.urandom(_RANDOM_BYTES).hex().encode()),))
    return key_name


def apply_key(key_name: str, data: bytes, *, nonce: str = "") -> bytes:
    """Encrypt or decrypt, by XOR with a key stream. Each message of a key needs its own nonce.

    Raises:
        ConfigError: this process does not have the key.
    """
    key = dict(known_secrets()).get(key_name)
    if key is None:
        raise ConfigError(
            "a database's password is not stored, nor is a load's key, so only the script that has "
            "the URL can connect. Run that script again"
        )
    stream = hashlib.shake_256(key + nonce.encode()).digest(len(data))
    mixed = int.from_bytes(data, "little") ^ int.from_bytes(stream, "little")
    return mixed.to_bytes(len(data), "little")
