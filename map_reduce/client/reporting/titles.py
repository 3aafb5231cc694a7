"""Builds the title that identifies a job in job lists, from its name, input and script."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from map_reduce.messages import BlockText, FileTexts, Split, count_split_records, get_split_path
from map_reduce.util.redaction import redact_links

NAME_LENGTH_MAX, FILE_LENGTH_MAX = 80, 40
"""Length limits for the parts of a title, so that one long part cannot crowd out the others."""


def make_title(name: str, splits: Sequence[Split], source_names: Sequence[str] = ()) -> str:
    """Return the title of a job that this script submits.

    Args:
        source_names: the names of a pipeline's inputs. The pipeline's name starts with the first
            one.
    """
    data = _describe_input(splits)
    script = _script_file_name()
    if data and source_names:
        name = name.removeprefix(f"{source_names[0]}: ")
    title = _truncate_middle(shorten_name(name), NAME_LENGTH_MAX)
    if data and not name.startswith(data[:FILE_LENGTH_MAX]):
        title += f" on {_truncate_middle(data, FILE_LENGTH_MAX)}"
    title += f" ({_truncate_middle(script, FILE_LENGTH_MAX)})" if script else ""
    return title.encode(errors="replace").decode()


def _truncate_middle(text: str, length_max: int) -> str:
    """Shorten a long string in the middle, because file names often differ only at the end."""
    half = length_max // 2
    return text if len(text) <= length_max else f"{text[: half - 3]}...{text[-half:]}"


def shorten_name(name: str) -> str:
    """Return the innermost name in a nested function's qualified name."""
    names = [part for part in name.split(".<locals>.") if part != "<lambda>"]
    return names[-1] if names else "lambda"


def _describe_input(splits: Sequence[Split]) -> str:
    if not splits:
        return ""
    first, last = _path(splits[0]), _path(splits[-1])
    if not first:
        counts = [count_split_records(split) for split in splits]
        total = 0 if None in counts else sum(filter(None, counts))
        return f"{total:,} item{'s' * (total > 1)}" if total else ""
    has_more = first != last or (isinstance(splits[0], FileTexts) and len(splits[0].files) > 1)
    file = os.path.basename(redact_links(first).partition("?")[0])
    return f"{file} and more" if has_more else file


def _path(split: Split) -> str:
    return split.path if isinstance(split, BlockText) else get_split_path(split)


def _script_file_name() -> str:
    """Return the running script's file name, or "" in a notebook, REPL or installed tool."""
    main = sys.modules.get("__main__")
    path = getattr(main, "__file__", None) or ""
    is_script = getattr(main, "__spec__", None) is None and path.endswith(".py")
    return os.path.basename(path) if is_script else ""
