"""Warns about a JSON array that is read as JSON lines."""

from __future__ import annotations

import codecs
import re
from contextlib import suppress

from map_reduce.client.inputs.kinds import FileInput
from map_reduce.errors import InputError
from map_reduce.readers.storage import local
from map_reduce.util.user_warnings import warn

FILES_MAX = 3
INSPECTED_BYTES = 1 << 14


def warn_of_non_data_rows(files: FileInput) -> None:
    """Warn about a JSON array that is read as JSON lines."""
    if files.format.rows.kind != "json":
        return
    for path in files.paths[:FILES_MAX]:
        if path in files.pipes or path in files.stored:
            continue
        # Ignore errors here, because the job reports them when it reads the entire file.
        with suppress(InputError, OSError):
            if text := _check_json_array(path, files):
                warn(text)
                return


def _check_json_array(path: str, files: FileInput) -> str:
    """Return a warning if the file's only line is a JSON array of objects, or "" otherwise."""
    with local.open_file(path) as file:
        data = file.read_at(0, INSPECTED_BYTES).removeprefix(codecs.BOM_UTF8).strip()
    if not re.match(rb"\[\s*\{", data) or b"\n" in data:
        return ""
    return (
        f"{path!r} seems to be one JSON array. To map its items, pass JsonArray(…) or "
        "--input-format json"
    )
