"""Says which code this is; pyproject.toml reads the library's version from here."""

import functools
import os
import sys

VERSION = "0.8.0"

PYTHON = f"{sys.version_info[0]}.{sys.version_info[1]}"
"""The minor version of Python, because bytecode can only be sent between equal minor versions."""

_CODE_SUFFIXES = (".py", ".js", ".css", ".html")


@functools.cache
def digest_code() -> str:
    """Return a digest of the package's source files, as they were at the first call.

    It tells builds of one version apart, and is equal for a clone and for all that is installed
    from it. So it leaves out the compiled part, which differs between machines.
    """
    import hashlib  # most processes never ask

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


def describe_build(version: str, code_digest: str) -> str:
    """Return a text such as "0.4.0 (code 5d41402abc4b)". A node in a script has no digest."""
    return f"{version} (code {code_digest})" if code_digest else version


def describe_this_build() -> str:
    return describe_build(VERSION, digest_code())
