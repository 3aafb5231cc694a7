"""Identifies the library's version and build. pyproject.toml reads the version from this module."""

import functools
import os
import re
import sys

VERSION = "0.12.0"

PYTHON = f"{sys.version_info[0]}.{sys.version_info[1]}"
"""Python's major and minor version. Bytecode is compatible only within one minor version."""

_CODE_SUFFIXES = (".py", ".js", ".css", ".html")


@functools.cache
def digest_code() -> str:
    """Return a digest of the package's source files, as they were at the first call.

    The digest distinguishes different builds of the same version. It is the same for a checkout and
    for every installation made from that checkout, so it excludes the C extension, which differs
    between machines.
    """
    # Imported lazily, because most processes never need the digest.
    import hashlib

    package = os.path.dirname(__file__)
    paths = [
        os.path.join(folder, name)
        for folder, _, names in os.walk(package)
        for name in names
        if name.endswith(_CODE_SUFFIXES) and not name.startswith(".")
    ]
    digest = hashlib.sha256()
    for path in sorted(paths):
        with open(path, "rb") as file:
            content = file.read()
        digest.update(ascii((path.removeprefix(package), len(content))).encode() + content)
    return digest.hexdigest()[:12]


def version_sort_key(version: str) -> tuple[list[int], str]:
    """Return a key that sorts any version strings by their numbers, so 0.10.0 follows 0.9.0."""
    return [*map(int, re.findall(r"\d+", version))], version


def describe_build(version: str, code_digest: str) -> str:
    """Return a string such as "0.4.0 (code 5d41402abc4b)". An embedded node has no digest."""
    return f"{version} (code {code_digest})" if code_digest else version


def describe_this_build() -> str:
    return describe_build(VERSION, digest_code())
