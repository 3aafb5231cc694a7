"""Reports which sheet of a workbook, or which array of a JSON object, a job reads."""

from __future__ import annotations

from contextlib import closing, suppress

from map_reduce.client.inputs.files.text_splits import open_input
from map_reduce.client.inputs.inference.notices import describe_format, report_findings
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import InputError
from map_reduce.readers.record_kind import ConvertedText
from map_reduce.readers.split_reader import read_text_streams
from map_reduce.session.cluster import Session


def report_selected_sheet_or_array(session: Session, files: FileInput) -> None:
    """Report the sheet or array that is selected in the first file, unless that file is a pipe."""
    if session.is_quiet or not files.paths or files.paths[0] in files.pipes:
        return
    # Ignore errors here, because the job reports them when it reads the entire file.
    with suppress(InputError, OSError):
        with open_input(files.paths[0], files) as (_, whole, _):
            pass
        with closing(read_text_streams(whole)) as texts:
            text = next(texts, None)
            if text is not None:
                findings = describe_format(files)
                if isinstance(text.pieces, ConvertedText):
                    next(iter(text.pieces), None)
                    findings += text.pieces.findings
                report_findings(session, text.path, findings)
