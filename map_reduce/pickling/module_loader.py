"""Imports the user's modules in a worker process, from the sources that were sent with the job.

These are real imports. Objects that a module creates on import, such as locks, registries and
connections, therefore exist, and functions and classes can be found by name. ``__file__`` is the
path on the script's machine.

An import that worked in the script can fail in a worker, because the node is missing a package or
a file. In that case only the failing statement is skipped. The restored module state supplies the
data that the statement would have created. If code needs anything else from the statement,
``ProcessState.explain`` reports why it is missing.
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

# Mask of the code object flags that ``from __future__ import`` can set.
FUTURE_FLAGS = 0x1FF0000


class ModuleSource(NamedTuple):
    """A user module in the form in which it is sent to nodes."""

    name: str
    file: str | None
    folders: Sequence[str] | None
    """The ``__path__`` of a package, or None for a plain module."""
    code: bytes
    """Marshalled, compressed bytecode. Empty for namespace packages, or if ``contents`` is used."""
    text: bytes
    """Compressed source code, or empty if the source is unavailable."""
    contents: Mapping[str, bytes]
    """Pickled globals by name, for a module that cannot be recreated from a source file."""
    is_loaded: bool
    """Whether the script had imported the module."""


def cache_source_lines(file: str, lines: list[str]) -> None:
    """Make tracebacks show ``lines`` for ``file``, even if a different local file has that path."""
    linecache.cache[file] = (sum(map(len, lines)), None, lines, file)


class BundleFinder:
    """A :class:`importlib.abc.MetaPathFinder` for the modules that were sent with a job."""

    def __init__(self, sources: Sequence[ModuleSource]) -> None:
        self._sources = {source.name: source for source in sources}
        for source in sources:
            # The user's module can shadow one that is already imported here, from the standard
            # library or this library.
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
    """Loads a module from the source sent with the job. Its data files are read from local disk."""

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
                # The script would have raised the same error.
                raise
            self._run_remaining(module, code, text, error)
        if not source.is_loaded:
            markers.register_by_name(module)

    def _run_remaining(
        self, module: types.ModuleType, code: types.CodeType, text: str, error: BaseException
    ) -> None:
        """Run a module's remaining top-level statements after one of them has failed."""
        import ast

        line = _failing_line(code, error)
        self._record_failure(line, error)
        flags = code.co_flags & FUTURE_FLAGS
        for statement in ast.parse(text).body:
            decorators = getattr(statement, "decorator_list", ())
            if min([statement.lineno, *(above.lineno for above in decorators)]) <= line:
                continue
            single = ast.Module([statement], [])
            try:
                exec(
                    compile(single, code.co_filename, "exec", flags, dont_inherit=True),
                    vars(module),
                )
            except (Exception, SystemExit) as failure:  # noqa: BLE001  see the module's docstring
                self._record_failure(statement.lineno, failure)

    def _record_failure(self, line: int, error: BaseException) -> None:
        if isinstance(error, FunctionError) and (message := extract_import_loop_error(str(error))):
            # Do not continue, because later statements would be missing the job's results.
            raise FunctionError(message) from None
        file = os.path.basename(self._source.file or self._source.name)
        PROCESS.problems.append(ImportFailure(file, line, PROCESS.describe(error)))


def extract_import_loop_error(message: str) -> str:
    """Extract the :data:`ENDLESS_IMPORT` error from a message, or return "".

    This searches the text because errors from nested jobs are received as strings.
    """
    import re

    found = re.search(r"\S+".join(map(re.escape, ENDLESS_IMPORT.split("{}"))), message)
    return found[0] if found else ""


def _failing_line(code: types.CodeType, error: BaseException) -> int:
    """Return the number of the line in a module's top-level code that raised ``error``, or 0."""
    traceback = error.__traceback__
    while traceback is not None:
        if traceback.tb_frame.f_code is code:
            return traceback.tb_lineno
        traceback = traceback.tb_next
    return 0
