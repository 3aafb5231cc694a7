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
        key = dict(known_secrets()).get(self.key_name)
        if key is None:
            raise ConfigError(
                "a database's password is not stored, so only the script that has the URL can "
                "connect. Run that script again"
            )
        return _apply_key(key, self.encrypted).decode("utf-8", "surrogatepass")


@functools.cache
def seal(text: str) -> SealedText:
    """Encrypt a string with a new key, which is used for no other string."""
    key_name = KEY_NAME_PREFIX + os.urandom(_RANDOM_BYTES).hex()
    key = os.urandom(_RANDOM_BYTES).hex().encode()
    receive_secrets(((key_name, key),))
    return SealedText(key_name, _apply_key(key, text.encode("utf-8", "surrogatepass")))


def _apply_key(key: bytes, data: bytes) -> bytes:
    """Encrypt or decrypt, by XOR with a key stream."""
    stream = hashlib.shake_256(key).digest(len(data))
    return bytes(left ^ right for left, right in zip(data, stream, strict=True))
