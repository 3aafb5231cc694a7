"""The command line and the report of a loop's script: ``SCRIPT CONTENDER SCALE [ARGUMENT ...]``."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any


def to_bytes(result: Any) -> bytes:
    """Return the whole contents of a result, which the ``repr`` of an array or a frame omits."""
    if hasattr(result, "columns"):
        columns = (result[name].to_numpy() for name in result.columns)
        return b"".join(
            to_bytes(each.tolist() if each.dtype == object else each) for each in columns
        )
    return result.tobytes() if hasattr(result, "tobytes") else repr(result).encode()


def digest_of(results: list[Any]) -> str:
    """Return a digest of the results and their order."""
    import hashlib

    digest = hashlib.sha256()
    for result in results:
        digest.update(to_bytes(result))
    return digest.hexdigest()[:16]


def run(loop: Callable[..., list[Any]]) -> None:
    """Run the loop and report its results. The imports for the report are not timed."""
    contender, scale, *arguments = sys.argv[1:]
    results = loop(contender, float(scale), *arguments)
    ended_s = time.perf_counter()
    from lib import measure

    measure.report_digest(lambda: digest_of(results), ended_s)
