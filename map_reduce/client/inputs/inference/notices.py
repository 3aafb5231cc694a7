"""Reports what was detected in a job's files, such as title lines or an encoding."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.reporting.progress_bar import print_notice
from map_reduce.files import INPUT_FORMATS
from map_reduce.messages import TextFormat

if TYPE_CHECKING:
    from map_reduce.session.cluster import Session

KINDS_WITH_PARTS = ("array", "workbook")
"""The record kinds for which ``selection_notices.py`` reports the selected sheet or array."""

_FORMAT_NAMES = {
    "csv": "CSV",
    "jsonl": "JSON lines",
    "json": "a JSON array",
    "excel": "Excel",
    "parquet": "Parquet",
}


def report_findings(
    session: Session, path: str, findings: Iterable[str], *, has_others: bool = False
) -> None:
    """Print a notice with the findings that this session has not reported yet, unless it is quiet.

    Args:
        path: the file's display name, without credentials.
        findings: descriptions that each name the overriding argument, as in ``"cp1252
            (encoding=)"``.
        has_others: whether some of the findings are about other files.
    """
    new = [text for text in findings if f"{path}: {text}" not in session.notices]
    if new and not session.is_quiet:
        session.notices.update(f"{path}: {text}" for text in new)
        location = f"{path} and other files" if has_others else path
        print_notice(f"{location}: inferred {'; '.join(new)}")


def describe_format(files: FileInput) -> list[str]:
    """Return a message about the detected table format, or [] if the user specified the format."""
    if not files.found_format:
        return []
    reader = INPUT_FORMATS[files.found_format].__name__
    return [f"{_FORMAT_NAMES[files.found_format]} ({reader}(…), --input-format)"]


def describe_detected_settings(format: TextFormat) -> list[str]:
    """Return messages about the title lines and the encoding that were detected in a file."""
    findings = []
    if lines := format.rows.title_lines:
        what = "1 line" if lines == 1 else f"{lines} lines"
        findings.append(f"{what} before the header (skip_lines=, --skip-lines)")
    if format.rows.guesses_encoding and format.encoding != "utf-8":
        findings.append(f"the encoding {format.encoding} (encoding=, --encoding)")
    return findings
