"""Prepares a user's query for SQLAlchemy, and for use as a subquery.

SQLAlchemy takes every ``:word`` for a parameter, even in a string literal such as ``'{"a":1}'``.
This module knows just enough SQL to tell code from literals and comments.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from itertools import pairwise

from map_reduce.errors import ConfigError
from map_reduce.sql.backends import get_backend
from map_reduce.sql.backends.base import Backend


def prepare_query(query: str, names: Collection[str], backend: Backend) -> str:
    """Return the argument of ``sqlalchemy.text``, without a trailing semicolon or comment.

    Args:
        names: the names of the parameters. All other colons are escaped.

    Raises:
        ConfigError: the query is not one statement, or its parameters differ from the names.
    """
    tokens = _tokenize(query, backend)
    while tokens and (tokens[-1]["blank"] or tokens[-1][0] == ";"):
        tokens.pop()
    if not tokens or any(token[0] == ";" for token in tokens):
        raise ConfigError("query must be a single statement, such as 'select * from orders'")
    used = {token["name"] for token in tokens}
    for name in names:
        if name not in used:
            raise ConfigError(f"params has {name!r}, but the query does not contain :{name}")
    for before, token in pairwise(tokens):
        # A colon can also be part of an array slice, as in "items[1:last]".
        can_be_value = before["blank"] or before[0] in "=<>(,"
        if can_be_value and (token["name"] or "").isidentifier() and token["name"] not in names:
            raise ConfigError(f"the query contains {token[0]}, but params has no {token['name']!r}")
    # Without the spaces, SQLAlchemy would not recognize the parameter in ":day::date".
    return "".join(
        f" {token[0]} " if token["name"] in names else token[0].replace(":", r"\:")
        for token in tokens
    )


def find_list_parameters(prepared: str) -> set[str]:
    """Return the parameters that follow ``in``, in a result of :func:`prepare_query`."""
    return {*re.findall(r"(?i)\bin\s+:(\w+)", prepared)}


def find_count_parameters(prepared: str) -> set[str]:
    """Return the parameters of ``limit`` and ``offset``, in a result of :func:`prepare_query`."""
    clauses = re.findall(r"(?i)\b(?:limit|offset)\s+:?\w+(?:\s*,\s*:\w+)?", prepared)
    return {*re.findall(r":(\w+)", " ".join(clauses))}


def double_percent_operators(query: str) -> str:
    """Escape each ``%`` outside of the literals and comments of a query for PostgreSQL."""
    tokens = (token[0] for token in _tokenize(query, get_backend("postgresql")))
    return "".join("%%" if token == "%" else token for token in tokens)


def replace_sqlite_placeholders(query: str, replacement: str) -> str:
    """Replace each ``?`` outside of the literals and comments of a query for SQLite."""
    tokens = (token[0] for token in _tokenize(query, get_backend("sqlite")))
    return "".join(replacement if token == "?" else token for token in tokens)


def list_sqlite_words(query: str) -> list[str]:
    """Return the tokens of a query for SQLite, in lower case."""
    return [token[0].lower() for token in _tokenize(query, get_backend("sqlite"))]


def _tokenize(query: str, backend: Backend) -> list[re.Match[str]]:
    comment = backend.comment_pattern
    quoted = backend.quoted_pattern
    pattern = rf"(?s)(?P<blank>\s+|{comment})|{quoted}|::|:(?P<name>\w+)|[\w$]+|."
    return [*re.finditer(pattern, query)]
