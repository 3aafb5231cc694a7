"""Removes passwords, signatures and tokens from text that is displayed or stored.

This module recognises a secret by its position in the text. There are two rules:

- From a URL that the library opens, the password and the entire query string are removed, because a
  signature parameter can have any name. See :func:`redact_url`, :func:`redact_store_error` and
  :func:`redact_argument`.
- From other text, such as a bad record, less is removed, because the user needs the rest.
  :func:`redact` removes only passwords in URLs, the values of parameters with names like
  ``signature`` or ``token``, and the values of secret environment variables (``secret_values.py``).

Every process imports this module, so its patterns are compiled only on first use.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence

from map_reduce.util.environment import known_secrets

WEB_SCHEMES = ("http", "https")
S3_SCHEMES = ("s3", "s3a", "s3n")

SECRET_LENGTH_MIN = 4
"""Minimum length of a secret to search for in messages. Shorter ones would match ordinary words."""

_PASSWORD = "password|passwd|pwd"
_SECRET = rf"{_PASSWORD}|token|secret|signature|credentials?|(?:api|access|secret|account)[-_]?key"
_SECRET_PARAMETER = (
    rf"(?i)((?:[?&;]|%3F|%26)(?:[\w.-]{{0,40}}(?:{_SECRET}|hmac|jwt|auth|accesskeyid)"
    r"|sig|key|delegation)(?:=|%3D))"
)
# Accept a single slash too, because pathlib collapses the double slash in a URL.
_SCHEME = r"[A-Za-z][A-Za-z0-9+.-]{1,20}:/{1,2}"
_UP_TO_PUNCTUATION = r"""[^\s'"),.:;>\]}]"""
_REST_OF_WORD = rf"(?:\S*{_UP_TO_PUNCTUATION})?"


def split_url(address: str) -> tuple[str, str, str, str]:
    """Split a URL into its scheme, credentials, location, and query (including the ``?`` or ``#``).

    A password is recognised even if it contains a slash or another character that should be
    escaped. In an object store URL, ``?`` is a wildcard or part of a name, unless a secret
    parameter follows.
    """
    scheme, _, rest = address.partition("://")
    is_web = scheme.lower() in WEB_SCHEMES
    port = "" if scheme.lower() in S3_SCHEMES else r"(?!\d*(?:[/?#]|$))"
    match = re.match(rf"(?!arn:)[^/?#:\[]*:{port}[^@]*@(?:[^/?#]*@)?", rest)
    match = match or re.match(r"[^/?#]*@", rest)
    credentials = ""
    # In an object store URL, a name before the @ without a password can be a container name.
    if match and (is_web or ":" in match[0]):
        credentials = match[0][:-1]
        rest = rest[match.end() :]
    query = re.search("[?#]", rest)
    if query is None or not (is_web or "://" in rest or re.search(_SECRET_PARAMETER, rest)):
        return scheme, credentials, rest, ""
    return scheme, credentials, rest[: query.start()], rest[query.start() :]


def redact_url(address: str) -> str:
    """Return a URL without its credentials and query string."""
    scheme, _, location, query = split_url(address)
    return _redact_patterns(f"{scheme}://{location}") + ("?…" if query else "")


def public_name(address: str) -> str:
    """Return a safe display name for a remote file: its redacted URL plus a digest of its query.

    Passwords are excluded from the digest, because a weak password could be brute-forced from it.
    """
    query = split_url(address)[3]
    if not query:
        return redact_url(address)
    # Imported lazily, because few URLs have a query string.
    from hashlib import blake2b

    query = re.sub(rf"(?i)({_PASSWORD})=[^&]*", r"\1", query)
    digest = blake2b(query.encode("utf-8", "surrogatepass"), digest_size=6).hexdigest()
    return redact_url(address) + digest


def redact(text: str) -> str:
    """Remove URL passwords, and the values of secret parameters and variables, from any text."""
    return _redact_patterns(_hide_variables(text))


def _hide_variables(text: str) -> str:
    if not (text and (secrets := known_secrets())):
        return text
    # Imported lazily, because many programs have no secrets.
    from map_reduce.util.secret_values import hide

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
    """Remove the credentials and query strings from all HTTP URLs in a string."""
    text = re.sub(r"(?i)(https?:/{1,2})[^\s/?#]*@", r"\1", redact(text))
    return re.sub(rf"(?i)(https?:/[^\s?]*)\?{_REST_OF_WORD}", r"\1?…", text)


def redact_argument(word: str) -> str:
    """Remove secrets from a path or a command-line argument.

    If the argument ends with a URL, that URL can contain spaces.
    """
    match = re.fullmatch(r"(?s)(\s*\S*?)([A-Za-z][A-Za-z0-9+.-]+)(:/{1,2})(.*)", word)
    if match is None:
        return redact_links(word)
    before, scheme, slashes, rest = match.groups()
    address = redact_url(f"{scheme}://{rest}").replace("://", slashes, 1)
    return redact(before) + _hide_variables(address)


def mask_arguments(pickled: bytes, words: Sequence[str]) -> bytes:
    """Overwrite the command-line arguments that look secret in a pickle.

    No length changes, so the pickle stays valid. Each string is matched together with its length
    prefix, so other strings are not affected.
    """
    for before, word in zip(["", *words], words, strict=False):
        follows_flag = re.fullmatch(rf"(?i)-[\w.-]*(?:{_SECRET})", before) and word[:2] != "--"
        if follows_flag or re.search(rf"(?i)(?:{_SECRET})=", word) or redact_argument(word) != word:
            # A parser stores only the value of --name=value.
            for text in (word, word.partition("=")[2]):
                secret = text.encode("utf-8", "surrogatepass")
                size = len(secret)
                # Pickle's SHORT_BINUNICODE or BINUNICODE opcode, followed by the length.
                start = b"\x8c%c" % size if size < 256 else b"X" + size.to_bytes(4, "little")
                if size >= SECRET_LENGTH_MIN:
                    pickled = pickled.replace(start + secret, start + b"*" * size)
    return pickled


def redact_store_error(text: str, address: str, secrets: Iterable[str]) -> str:
    """Remove secrets from an error message of an object store's client library.

    The library or the server can echo parts of the URL in any form, so each part is also searched
    for separately.

    Args:
        secrets: additional values to remove, such as the values in ``storage_options``.
    """
    # Imported lazily, because only error handling needs it.
    from urllib.parse import quote, unquote

    text = redact_links(text)
    forms = {
        form
        for secret in (*secrets, *_iter_url_secrets(address))
        for form in (secret, unquote(secret), quote(unquote(secret), safe="", errors="replace"))
        if len(form) >= SECRET_LENGTH_MIN
    }
    for form in sorted(forms, key=len, reverse=True):
        text = text.replace(form, "…")
    return text


def _iter_url_secrets(address: str) -> Iterator[str]:
    _, credentials, _, query = split_url(address)
    yield from credentials.split(":", 1)
    for parameter in query[1:].split("&"):
        name, equals, value = parameter.partition("=")
        yield value if equals else name
