"""The command line and the report of a loop's script: ``SCRIPT CONTENDER SCALE [ARGUMENT ...]``."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any


def digest_of(results: list[Any]) -> str:
    """Return a digest of the results and their order. Arrays count with all their bytes."""
    import hashlib

    digest = hashlib.sha256()
    for result in results:
        digest.update(result.tobytes() if hasattr(result, "tobytes") else repr(result).encode())
    return digest.hexdigest()[:16]


def run(loop: Callable[..., list[Any]]) -> None:
    """Run the loop and report its results. The imports for the report are not timed."""
    contender, scale, *arguments = sys.argv[1:]
    results = loop(contender, float(scale), *arguments)
    ended_s = time.perf_counter()
    from lib import measure

    measure.report_digest(lambda: digest_of(results), ended_s)
