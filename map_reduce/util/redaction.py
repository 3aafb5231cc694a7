"""Removes passwords, signatures and tokens from text that is shown or stored.

This module knows a secret by its place in the text. There are two rules:

- An address that the library opens loses its password and its whole query, because a signature
  can have any name: :func:`redact_address`, :func:`redact_store_error`, :func:`redact_arguments`.
- Other text, such as a bad record, loses only passwords in addresses and the values of parameters
  with names like ``signature`` or ``token``, because the user needs the rest: :func:`redact`.
  It also loses the values of secret environment variables (``secret_values.py``).

Every process imports this module, so its patterns are compiled only when they are used.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence

from map_reduce.util.environment import known_secrets

WEB_SCHEMES = ("http", "https")
S3_SCHEMES = ("s3", "s3a", "s3n")

SECRET_LENGTH_MIN = 4
"""Shorter values are not searched for in a message, since they would match ordinary words."""

_PASSWORD = "password|passwd|pwd"
_SECRET = rf"{_PASSWORD}|token|secret|signature|credentials?|(?:api|access|secret|account)[-_]?key"
_SECRET_PARAMETER = (
    rf"(?i)((?:[?&;]|%3F|%26)(?:[\w.-]{{0,40}}(?:{_SECRET}|hmac|jwt|auth|accesskeyid)"
    r"|sig|key|delegation)(?:=|%3D))"
)
_SECRET_FLAG = rf"(?i)[\w.-]*(?:{_SECRET})"
_SCHEME = r"[A-Za-z][A-Za-z0-9+.-]{1,20}:/{1,2}"  # pathlib turns two slashes into one
_UP_TO_PUNCTUATION = r"""[^\s'"),.:;>\]}]"""
_REST_OF_WORD = rf"(?:\S*{_UP_TO_PUNCTUATION})?"


def split_address(address: str) -> tuple[str, str, str, str]:
    """Split an address into scheme, credentials, location, and query with its ``?`` or ``#``.

    A password is also found if it contains a slash or another character that needs an escape. In
    stores, ``?`` is a wildcard or a part of a name, unless a secret parameter follows.
    """
    scheme, _, rest = address.partition("://")
    is_web = scheme.lower() in WEB_SCHEMES
    port = "" if scheme.lower() in S3_SCHEMES else r"(?!\d*(?:[/?#]|$))"
    match = re.match(rf"(?!arn:)[^/?#:\[]*:{port}[^@]*@(?:[^/?#]*@)?", rest)
    match = match or re.match(r"[^/?#]*@", rest)
    credentials = ""
    if match and (is_web or ":" in match[0]):  # in a store, a single name can be a container
        credentials = match[0][:-1]
        rest = rest[match.end() :]
    query = re.search("[?#]", rest)
    if query is None or not (is_web or "://" in rest or re.search(_SECRET_PARAMETER, rest)):
        return scheme, credentials, rest, ""
    return scheme, credentials, rest[: query.start()], rest[query.start() :]


def redact_address(address: str) -> str:
    """Return an address without its credentials and its query."""
    scheme, _, location, query = split_address(address)
    return _redact_patterns(f"{scheme}://{location}") + ("?…" if query else "")


def public_name(address: str) -> str:
    """Return the name of a file at an address: the redacted address, and a digest of its query.

    Passwords are no part of the digest, because a weak one could be found by trying.
    """
    query = split_address(address)[3]
    if not query:
        return redact_address(address)
    from hashlib import blake2b  # late: few addresses have a query

    query = re.sub(rf"(?i)({_PASSWORD})=[^&]*", r"\1", query)
    digest = blake2b(query.encode("utf-8", "surrogatepass"), digest_size=6).hexdigest()
    return redact_address(address) + digest


def redact(text: str) -> str:
    """Return any text without the passwords of addresses, and without the values of secret
    parameters and variables."""
    return _redact_patterns(_hide_variables(text))


def _hide_variables(text: str) -> str:
    if not (text and (secrets := known_secrets())):
        return text
    from map_reduce.util.secret_values import hide  # late: many programs have no secret

    return hide(text, secrets)


def _redact_patterns(text: str) -> str:
    if "@" in text:
        text = re.sub(
            rf"({_SCHEME})(?!arn:)[^\s/?#:\[]*:(?!\d*[/?#])[^\s@]{{1,500}}@(?:[^\s/?#]*@)?",
            r"\1",
            text,
        )
    if "=" in text or "%" in text:
        text = re.sub(rf"""{_SECRET_PARAMETER}[^\s&'"]*(?![&]){_UP_TO_PUNCTUATION}""", r"\1…", text)
    return re.sub(r"\b(Bearer )[\w.~+/=-]{8,}", r"\1…", text) if "Bearer " in text else text


def redact_links(text: str) -> str:
    """Return a text without the credentials and queries of the web addresses in it."""
    text = re.sub(r"(?i)(https?:/{1,2})[^\s/?#]*@", r"\1", redact(text))
    return re.sub(rf"(?i)(https?:/[^\s?]*)\?{_REST_OF_WORD}", r"\1?…", text)


def redact_argument(word: str) -> str:
    """Return a path or a word of a command without secrets. If it ends in an address, that address
    can contain spaces."""
    match = re.fullmatch(r"(?s)(\s*\S*?)([A-Za-z][A-Za-z0-9+.-]+)(:/{1,2})(.*)", word)
    if match is None:
        return redact_links(word)
    before, scheme, slashes, rest = match.groups()
    address = redact_address(f"{scheme}://{rest}").replace("://", slashes, 1)
    return redact(before) + _hide_variables(address)


def redact_arguments(words: Sequence[str]) -> list[str]:
    """Return the words of a command without secrets, including the values of flags like
    ``--token``."""
    redacted = []
    for before, word in zip(["", *words], words, strict=False):
        name, equals, _ = word.partition("=")
        if before.startswith("-") and re.fullmatch(_SECRET_FLAG, before) and word[:2] != "--":
            redacted.append("…")
        elif equals and re.fullmatch(_SECRET_FLAG, name):
            redacted.append(f"{name}=…")
        else:
            redacted.append(redact_argument(word))
    return redacted


def mask_arguments(pickled: bytes, words: Sequence[str]) -> bytes:
    """Overwrite the secrets of a command in a pickle, which stays valid because no length changes.

    A word is found by its text and the length before it, so other strings are not touched.
    """
    for word, redacted in zip(words, redact_arguments(words), strict=True):
        if word != redacted:
            secret = word.encode("utf-8", "surrogatepass")
            size = len(secret)
            start = b"\x8c%c" % size if size < 256 else b"X" + size.to_bytes(4, "little")
            mask = redacted.replace("…", "*").encode("ascii", "replace").ljust(size, b"*")[:size]
            if size >= SECRET_LENGTH_MIN:
                pickled = pickled.replace(start + secret, start + mask)
    return pickled


def redact_store_error(text: str, address: str, secrets: Iterable[str]) -> str:
    """Return the message of a store's library without secrets.

    The library or the server can repeat parts of the address in any form, so the parts are also
    searched for one by one.

    Args:
        secrets: further values to remove, such as those of ``storage_options``.
    """
    from urllib.parse import quote, unquote  # late: only errors need it

    text = redact_links(text)
    forms = {
        form
        for secret in (*secrets, *_secrets_in(address))
        for form in (secret, unquote(secret), quote(unquote(secret), safe="", errors="replace"))
        if len(form) >= SECRET_LENGTH_MIN
    }
    for form in sorted(forms, key=len, reverse=True):
        text = text.replace(form, "…")
    return text


def _secrets_in(address: str) -> Iterator[str]:
    _, credentials, _, query = split_address(address)
    yield from credentials.split(":", 1)
    for parameter in query[1:].split("&"):
        name, equals, value = parameter.partition("=")
        yield value if equals else name
