"""Keeps the values of secret environment variables out of what is stored.

A value is found by its bytes, so it does not matter which object holds it, or which string it is a
part of. There are three ways to take it out:

- :func:`hide`, for text that people read: ``…`` takes its place.
- :func:`mask`, for pickles and messages: it is overwritten, so they stay valid.
- :func:`conceal`, for data that a later run needs as it was. :func:`reveal` takes the values from
  the environment again::

      MARK │ length of the gaps │ gaps: the variable and the places of each │ the masked data

Data without a secret is not changed. Concealed data is neither a pickle nor a message, so a reader
that does not reveal it fails, and never takes the mask for the value.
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
"""A plain word, so that no secret is a part of it: :func:`mask` would overwrite that."""

BLANK = b" "
"""What :func:`conceal` leaves. ``redaction.py`` would take other characters for a secret."""

CHUNK_BYTES = 1 << 20

_LENGTH_BYTES = 8
_TEXT_FORMS = 5
_ELLIPSIS = re.compile(r"""(['"]?…|\.\.\.)""")


class _Gap(NamedTuple):
    """The places of one form of a variable's value. The order of these fields is a format."""

    name: str
    form: int
    size_bytes: int
    digest: bytes
    offsets: list[int]


def hide(text: str, secrets: Secrets) -> str:
    """Return a text without the values, and without the ends of values that were shortened."""
    for _, _, form in _list_forms(secrets):
        value = form.decode("utf-8", "surrogatepass")
        text = text.replace(value, "…")
        if value[:SECRET_LENGTH_MIN] in text or value[-SECRET_LENGTH_MIN:] in text:
            parts = _ELLIPSIS.split(text)
            for at in range(1, len(parts), 2):
                parts[at - 1] = _cut_overlap(parts[at - 1][::-1], value[::-1])[::-1]
                parts[at + 1] = _cut_overlap(parts[at + 1], value)
            text = "".join(parts)
    return text


def _cut_overlap(text: str, value: str) -> str:
    """Return a text without its beginning, if that is a long end of the value."""
    starts = range(len(value) - SECRET_LENGTH_MIN + 1)
    return next((text[len(value) - at :] for at in starts if text.startswith(value[at:])), text)


def mask(data: bytes, filler: bytes = b"*") -> bytes:
    """Return data in which the known secrets are overwritten."""
    for _, _, form in _list_forms(known_secrets()):
        data = data.replace(form, filler * len(form))
    return data


def find_secrets(data: bytes, secrets: Secrets) -> Secrets:
    """Return those of the secrets that are in the data."""
    return tuple(one for one in secrets if any(form in data for *_, form in _list_forms((one,))))


def conceal(data: bytes, secrets: Secrets) -> bytes:
    """Return the data without the values, for :func:`reveal`."""
    gaps = []
    for name, number, form in _list_forms(secrets):
        if form in data:
            offsets = [match.start() for match in re.finditer(re.escape(form), data)]
            gaps.append(_Gap(name, number, len(form), _digest(form), offsets))
            data = data.replace(form, BLANK * len(form))
    if not gaps:
        return data
    head = msgspec.msgpack.encode(gaps)
    return b"".join((MARK, len(head).to_bytes(_LENGTH_BYTES, "big"), head, data))


def conceal_file(path: Path, secrets: Secrets) -> None:
    """Conceal the values in a file. Other links to it keep their bytes. Raises OSError."""
    if not secrets:
        return
    overlap = len(_list_forms(secrets)[0][2])
    with open(path, "rb") as file:
        chunk = b""
        while more := file.read(CHUNK_BYTES):
            chunk = chunk[-overlap:] + more
            if find_secrets(chunk, secrets):
                break
        else:
            return
    data = path.read_bytes()
    delete_file(path)  # Windows deletes no open file
    path.write_bytes(conceal(data, secrets))


def reveal(data: bytes, *, accepts_others: bool = False) -> bytes:
    """Return data as it was before :func:`conceal`. Other data is returned as it is.

    Args:
        accepts_others: whether a variable can have another value now, of the same length.

    Raises:
        ConfigError: a variable is not set here, or has another value.
    """
    while data.startswith(MARK):  # a master and a history can each conceal what they know
        start = len(MARK) + _LENGTH_BYTES
        end = start + int.from_bytes(data[len(MARK) : start], "big")
        whole = bytearray(memoryview(data)[end:])
        for gap in map(_Gap._make, reversed(msgspec.msgpack.decode(data[start:end]))):
            form = _fill(gap, accepts_others)
            for offset in gap.offsets:
                whole[offset : offset + len(form)] = form
        data = bytes(whole)
    return data


def _fill(gap: _Gap, accepts_others: bool) -> bytes:
    forms = [_forms(value)[gap.form] for name, value in known_secrets() if name == gap.name]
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
    from hashlib import blake2b  # late: little data has a secret

    return blake2b(form, digest_size=8).digest()


@functools.lru_cache(maxsize=256)
def _list_forms(secrets: Secrets) -> list[tuple[str, int, bytes]]:
    """Return each different form with its variable and its number, the longest first."""
    found: dict[bytes, tuple[str, int, bytes]] = {}
    for name, value in secrets:
        for number, form in enumerate(_forms(value)):
            found.setdefault(form, (name, number, form))
    return sorted(found.values(), key=lambda each: -len(each[2]))


def _forms(value: bytes) -> list[bytes]:
    """Return a value as it is, as in addresses, as in a repr, and as in a header with base64.

    Their order is a format.
    """
    texts = quote(value, safe=""), quote(value), quote_plus(value), repr(value)[2:-1]
    forms = [value, *(text.encode() for text in texts)]
    for before in range(3):  # only the characters that do not depend on the value's neighbours
        encoded = binascii.b2a_base64(bytes(before) + value)
        forms.append(encoded[-(-before * 4 // 3) : (before + len(value)) * 4 // 3])
    return forms
