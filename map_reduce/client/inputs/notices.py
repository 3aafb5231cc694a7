"""Tells the user what was recognised in the files of a job, such as a title or an encoding."""

from __future__ import annotations

import sys
from collections.abc import Iterable

from map_reduce.session.cluster import Session


def tell_recognised(access: Session, path: str, findings: Iterable[str]) -> None:
    """Print one line on standard error, unless the session is quiet or has printed it already.

    Args:
        path: the name of the file, without secrets.
        findings: each with the argument that overrides it, as in ``"cp1252 (encoding=)"``.
    """
    text = "; ".join(findings)
    line = f"map-reduce: recognised in {path}: {text}"
    if text and not access.is_quiet and line not in access.notices and sys.stderr is not None:
        access.notices.add(line)
        print(line, file=sys.stderr)
