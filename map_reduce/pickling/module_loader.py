"""Imports the user's modules in a worker process from the sources that came with the job.

The modules are really imported here. Objects that they create on import exist, such as a lock, a
registry or a connection, and functions and classes are found by name. ``__file__`` is the path on
the script's machine.

An import that worked in the script can fail here, because this node lacks a package or a file. Then
only the statement that failed is skipped. The state contains the data that it would have made. If
code needs anything else from it, ``ProcessState.explain`` says why it is missing.
"""

from __future__ import annotations

import importlib
import importlib.machinery
import linecache
import marshal
import os
import pickle
import sys
import types
import zlib
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from map_reduce.errors import FunctionError
from map_reduce.pickling import markers
from map_reduce.pickling.process_state import PROCESS, ImportFailure

ENDLESS_IMPORT = (
    "the module {} starts a job when it is imported (line {}). The workers of that job import the "
    "module too, so each would start the job again, endlessly. Put that code under "
    '`if __name__ == "__main__":`, or move the functions of the job to another module'
)

FUTURE_FLAGS = 0x1FF0000  # flags of code objects that ``from __future__ import`` sets


class ModuleSource(NamedTuple):
    """A module as it is sent to nodes."""

    name: str
    file: str | None
    folders: Sequence[str] | None
    """The folders of a package's modules; None for other modules."""
    code: bytes
    """Marshalled and compressed; empty for a namespace package, and if there are ``contents``."""
    text: bytes
    """Compressed source text; empty if there is none."""
    contents: Mapping[str, bytes]
    """Pickled values by name, if no source file can make the module."""
    is_loaded: bool
    """Whether the script had imported it."""


def cache_source_lines(file: str, lines: list[str]) -> None:
    """Show these lines in tracebacks, whatever file has this name on this machine."""
    linecache.cache[file] = (sum(map(len, lines)), None, lines, file)


class BundleFinder:
    """Finds the modules that came with a job (see :class:`importlib.abc.MetaPathFinder`)."""

    def __init__(self, sources: Sequence[ModuleSource]) -> None:
        self._sources = {source.name: source for source in sources}
        for source in sources:
            # The script had its own module instead of one of Python's or of this library's.
            sys.modules.pop(source.name, None)

    def find_spec(
        self, fullname: str, path: object = None, target: object = None
    ) -> importlib.machinery.ModuleSpec | None:
        source = self._sources.get(fullname)
        if source is None:
            return None
        is_namespace = source.folders is not None and source.file is None
        loader = None if is_namespace else BundleLoader(source)
        spec = importlib.machinery.ModuleSpec(fullname, loader, origin=source.file)
        spec.has_location = source.file is not None
        if source.folders is not None:
            spec.submodule_search_locations = list(source.folders)
        return spec


class BundleLoader(importlib.machinery.SourceFileLoader):
    """Makes a module from the sent source. Data files beside it are read on this machine."""

    def __init__(self, source: ModuleSource) -> None:
        super().__init__(source.name, source.file or "")
        self._source = source

    def get_source(self, fullname: str) -> str | None:
        text = self._source.text
        return zlib.decompress(text).decode() if text else None

    def get_code(self, fullname: str) -> types.CodeType | None:
        code = self._source.code
        return marshal.loads(zlib.decompress(code)) if code else None

    def exec_module(self, module: types.ModuleType) -> None:
        source = self._source
        text = self.get_source(source.name)
        if text is not None and source.file is not None:
            cache_source_lines(source.file, text.splitlines(keepends=True))
        for name, pickled in source.contents.items():
            vars(module)[name] = pickle.loads(pickled)
        code = self.get_code(source.name)
        if code is None:
            return
        try:
            exec(code, vars(module))
        except (Exception, SystemExit) as error:
            if not source.is_loaded or text is None:
                raise  # the script would have received the same error
            self._run_remaining(module, code, text, error)
        if not source.is_loaded:
            markers.register_by_name(module)

    def _run_remaining(
        self, module: types.ModuleType, code: types.CodeType, text: str, error: BaseException
    ) -> None:
        """Run the statements after the one that failed."""
        import ast

        line = _failing_line(code, error)
        self._record_failure(line, error)
        flags = code.co_flags & FUTURE_FLAGS
        for statement in ast.parse(text).body:
            decorators = getattr(statement, "decorator_list", ())
            if min([statement.lineno, *(above.lineno for above in decorators)]) <= line:
                continue
            alone = ast.Module([statement], [])
            try:
                exec(compile(alone, code.co_filename, "exec", flags, True), vars(module))
            except (Exception, SystemExit) as another:  # noqa: BLE001  see the module's docstring
                self._record_failure(statement.lineno, another)

    def _record_failure(self, line: int, error: BaseException) -> None:
        if isinstance(error, FunctionError) and (said := find_endless_import(str(error))):
            raise FunctionError(said) from None  # later statements would lack the job's results
        file = os.path.basename(self._source.file or self._source.name)
        PROCESS.problems.append(ImportFailure(file, line, PROCESS.describe(error)))


def find_endless_import(message: str) -> str:
    """Return :data:`ENDLESS_IMPORT` as this message contains it, or "". The errors of nested jobs
    arrive as text."""
    import re

    found = re.search(r"\S+".join(map(re.escape, ENDLESS_IMPORT.split("{}"))), message)
    return found[0] if found else ""


def _failing_line(code: types.CodeType, error: BaseException) -> int:
    """Return the line of a module at which running it has failed."""
    traceback = error.__traceback__
    while traceback is not None:
        if traceback.tb_frame.f_code is code:
            return traceback.tb_lineno
        traceback = traceback.tb_next
    return 0
