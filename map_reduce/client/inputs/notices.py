"""Tells the user what was recognised in the files of a job, such as a title or an encoding."""

from __future__ import annotations

import sys
from collections.abc import Iterable

from map_reduce.messages import TextFormat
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


def describe_guesses(format: TextFormat) -> list[str]:
    """Return the findings that a reader has noted in the format of a file."""
    findings = []
    if lines := format.rows.title_lines:
        what = "1 line" if lines == 1 else f"{lines} lines"
        findings.append(f"{what} above the names (skip_lines=, --skip-lines)")
    if format.rows.guesses_encoding and format.encoding == "cp1252":
        findings.append("the encoding cp1252 (encoding=, --encoding)")
    return findings
