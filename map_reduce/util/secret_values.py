"""Keeps the values of secret environment variables out of stored data.

A value is found by searching for its bytes, so it does not matter which object or larger string
contains it. There are three ways to remove a value:

- :func:`hide` replaces it with ``…``, in text that is shown to users.
- :func:`mask` overwrites it without changing the length, so pickles and messages stay valid.
- :func:`conceal` removes it reversibly, from data that a later run needs intact. :func:`reveal`
  restores the value from the environment. The format is::

      MARK │ length of the gaps │ gaps: each variable and its offsets │ the masked data

Data that contains no secret is left unchanged. Concealed data is neither a valid pickle nor a valid
message, so a reader that forgets to reveal it fails instead of mistaking the mask for the value.
"""

from __future__ import annotations

import binascii
import functools
import re
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, quote_plus

import msgspec

from map_reduce.errors import ConfigError
from map_reduce.system.files import delete_file
from map_reduce.util.environment import SECRET_LENGTH_MIN, Secrets, known_secrets

MARK = b"\xc1concealed\n"
"""The prefix that identifies concealed data.

It is a plain word, so that it cannot contain a secret that :func:`mask` would overwrite.
"""

BLANK = b" "
"""The byte with which :func:`conceal` overwrites secrets.

It must be a space, because ``redaction.py`` would mistake any other filler for a secret.
"""

CHUNK_BYTES = 1 << 20

_LENGTH_BYTES = 8
_TEXT_FORMS = 5
_ELLIPSIS = re.compile(r"""(['"]?…|\.\.\.)""")


class _Gap(NamedTuple):
    """The offsets at which one encoding of a secret was removed.

    This is a stored format, so the order of the fields must not change.
    """

    name: str
    form: int
    size_bytes: int
    digest: bytes
    offsets: list[int]


def hide(text: str, secrets: Secrets) -> str:
    """Replace each secret in a string with ``…``.

    Truncated secrets are removed too, if they are next to an ellipsis.
    """
    for _, _, form in _list_encoded_secrets(secrets):
        value = form.decode("utf-8", "surrogatepass")
        text = text.replace(value, "…")
        if value[:SECRET_LENGTH_MIN] in text or value[-SECRET_LENGTH_MIN:] in text:
            parts = _ELLIPSIS.split(text)
            for at in range(1, len(parts), 2):
                parts[at - 1] = _strip_overlap(parts[at - 1][::-1], value[::-1])[::-1]
                parts[at + 1] = _strip_overlap(parts[at + 1], value)
            text = "".join(parts)
    return text


def _strip_overlap(text: str, value: str) -> str:
    """Remove the start of ``text`` if it is a sufficiently long suffix of the secret ``value``."""
    starts = range(len(value) - SECRET_LENGTH_MIN + 1)
    return next((text[len(value) - at :] for at in starts if text.startswith(value[at:])), text)


def mask(data: bytes, filler: bytes = b"*") -> bytes:
    """Return ``data`` with every known secret overwritten by filler bytes."""
    for _, _, form in _list_encoded_secrets(known_secrets()):
        data = data.replace(form, filler * len(form))
    return data


def find_secrets(data: bytes, secrets: Secrets) -> Secrets:
    """Return the secrets that occur in ``data``, in any supported encoding."""
    return tuple(
        one for one in secrets if any(form in data for *_, form in _list_encoded_secrets((one,)))
    )


def conceal(data: bytes, secrets: Secrets) -> bytes:
    """Remove secrets from ``data`` in such a way that :func:`reveal` can restore them."""
    gaps = []
    for name, number, form in _list_encoded_secrets(secrets):
        if form in data:
            offsets = [match.start() for match in re.finditer(re.escape(form), data)]
            gaps.append(_Gap(name, number, len(form), _digest(form), offsets))
            data = data.replace(form, BLANK * len(form))
    if not gaps:
        return data
    head = msgspec.msgpack.encode(gaps)
    return b"".join((MARK, len(head).to_bytes(_LENGTH_BYTES, "big"), head, data))


def conceal_file(path: Path, secrets: Secrets) -> None:
    """Apply :func:`conceal` to a file's contents, raising OSError on failure.

    The file is replaced, so other hard links to it keep the original contents.
    """
    if not secrets:
        return
    overlap = len(_list_encoded_secrets(secrets)[0][2])
    with open(path, "rb") as file:
        chunk = b""
        while more := file.read(CHUNK_BYTES):
            chunk = chunk[-overlap:] + more
            if find_secrets(chunk, secrets):
                break
        else:
            return
    data = path.read_bytes()
    # The file must be closed by now, because Windows cannot delete an open file.
    delete_file(path)
    path.write_bytes(conceal(data, secrets))


def reveal(data: bytes, *, accepts_others: bool = False) -> bytes:
    """Restore the secrets that :func:`conceal` removed. Return unconcealed data unchanged.

    Args:
        accepts_others: accept a variable whose value has changed, provided that its length has not.

    Raises:
        ConfigError: a variable is not set in this process, or has a different value.
    """
    # Data can be concealed more than once, because the master and the history each remove the
    # secrets that they know.
    while data.startswith(MARK):
        start = len(MARK) + _LENGTH_BYTES
        end = start + int.from_bytes(data[len(MARK) : start], "big")
        whole = bytearray(memoryview(data)[end:])
        for gap in map(_Gap._make, reversed(msgspec.msgpack.decode(data[start:end]))):
            form = _resolve_redacted_secret(gap, accepts_others)
            for offset in gap.offsets:
                whole[offset : offset + len(form)] = form
        data = bytes(whole)
    return data


def _resolve_redacted_secret(gap: _Gap, accepts_others: bool) -> bytes:
    forms = [
        _list_encodings(value)[gap.form] for name, value in known_secrets() if name == gap.name
    ]
    for form in forms:
        fits = accepts_others and gap.form < _TEXT_FORMS and len(form) == gap.size_bytes
        if fits or _digest(form) == gap.digest:
            return form
    raise ConfigError(
        f"the value of the environment variable {gap.name} is a secret, so it was not stored, and "
        f"here the variable {'has another value' if forms else 'is not set'}. Set {gap.name} as it "
        "was when the job ran"
    )


def _digest(form: bytes) -> bytes:
    # Imported lazily, because data rarely contains a secret.
    from hashlib import blake2b

    return blake2b(form, digest_size=8).digest()


@functools.lru_cache(maxsize=256)
def _list_encoded_secrets(secrets: Secrets) -> list[tuple[str, int, bytes]]:
    """Return (variable name, encoding index, bytes) for each encoded secret, longest first."""
    found: dict[bytes, tuple[str, int, bytes]] = {}
    for name, value in secrets:
        for number, form in enumerate(_list_encodings(value)):
            found.setdefault(form, (name, number, form))
    return sorted(found.values(), key=lambda each: -len(each[2]))


def _list_encodings(value: bytes) -> list[bytes]:
    """Return the encodings in which a secret can appear: raw, URL-quoted, as a repr, and in Base64.

    Stored data refers to the encodings by index, so their order must not change.
    """
    texts = quote(value, safe=""), quote(value), quote_plus(value), repr(value)[2:-1]
    forms = [value, *(text.encode() for text in texts)]
    # Base64 has three possible alignments. For each, keep only the characters that do not depend on
    # the surrounding bytes.
    for before in range(3):
        encoded = binascii.b2a_base64(bytes(before) + value)
        forms.append(encoded[-(-before * 4 // 3) : (before + len(value)) * 4 // 3])
    return forms
