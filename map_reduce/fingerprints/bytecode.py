"""Reads what a code object does, without its file, its line numbers and its docstring."""

from __future__ import annotations

import bisect
import dis
import functools
import re
import types
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from map_reduce.fingerprints.plain import digest_literal

IMPORTING_FUNCTIONS = frozenset(("import_module", "__import__"))

_IGNORED = frozenset(("NOP", "EXTENDED_ARG", "NOT_TAKEN"))
"""Operations that do nothing. The compiler leaves some of them for the sake of line numbers."""

_IGNORED_FLAGS = 0x10 | 0x1000000 | 0x4000000
"""The code is nested, its annotations are postponed, it has a docstring."""

_JUMPS = frozenset((*dis.hasjrel, *dis.hasjabs))

_DOUBLE = re.compile(r"((?:LOAD|STORE)_FAST(?:_BORROW)?)_((?:LOAD|STORE)_FAST(?:_BORROW)?)")
"""Two operations that the compiler joins if they are on one line."""


class CodeFacts(NamedTuple):
    """What one code object does, without the code that is defined in it."""

    digest: bytes
    """Of all but the constants."""
    constants: tuple[Any, ...]
    words: frozenset[str]
    """The names and the strings that it uses."""
    paths: tuple[tuple[str, ...], ...]
    """The globals that it reads, each with the attributes that it takes at once: ``a.b.c``."""
    imported: tuple[str | None, ...]
    """The names that it passes to ``import_module``; None for one that is computed."""


def read_code(code: types.CodeType) -> CodeFacts:
    """Return the facts of a code object."""
    instructions = [item for item in dis.get_instructions(code) if item.opname not in _IGNORED]
    instructions = _without_class_notes(instructions)
    offsets: list[int] = []
    steps: list[tuple[str, Any]] = []
    constants = []
    jumps = []
    for item in instructions:
        if item.opcode in dis.hasconst:
            constants.append(code.co_consts[item.arg or 0])
            added: list[tuple[str, Any]] = [(item.opname, None)]
        elif double := _DOUBLE.fullmatch(item.opname):
            added = [*zip(double.groups(), item.argval, strict=True)]
        elif item.opcode in _JUMPS:
            jumps.append(item.argval)
            added = [(item.opname, None)]
        elif item.opcode in dis.hasname:
            added = [(item.opname, item.argrepr)]
        elif item.opcode in dis.haslocal:
            added = [(item.opname, item.argval)]
        else:
            added = [(item.opname, item.arg)]
        steps += added
        offsets += [item.offset] * len(added)
    number_of = functools.partial(bisect.bisect_left, offsets)
    handlers = [
        (number, number_of(entry.target), entry.depth, entry.lasti)
        for entry in getattr(dis.Bytecode(code), "exception_entries", ())
        for number in range(number_of(entry.start), number_of(entry.end))
    ]
    targets = [*map(number_of, jumps)], handlers
    signature = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount
    names = code.co_name, code.co_varnames, code.co_freevars, code.co_cellvars
    digest = digest_literal((steps, targets, signature, names, code.co_flags & ~_IGNORED_FLAGS))
    paths = tuple(dict.fromkeys(_iter_paths(instructions)))
    words = {item.argval for item in instructions if item.opcode in dis.hasname}
    for constant in constants:
        members = constant if type(constant) in (tuple, frozenset) else (constant,)
        words.update(text for text in members if type(text) is str)
    return CodeFacts(
        digest, tuple(constants), frozenset(words), paths, tuple(_iter_imported(instructions))
    )


def _without_class_notes(instructions: list[dis.Instruction]) -> list[dis.Instruction]:
    """Leave out how the body of a class stores its docstring and its line number."""
    stores = {
        at
        for at, item in enumerate(instructions)
        if item.opname == "STORE_NAME" and item.argval in ("__doc__", "__firstlineno__")
        if instructions[at - 1].opname in ("LOAD_CONST", "LOAD_SMALL_INT")
    }
    return [item for at, item in enumerate(instructions) if not {at, at + 1} & stores]


def _iter_paths(instructions: Sequence[dis.Instruction]) -> Iterator[tuple[str, ...]]:
    path: list[str] = []
    for item in instructions:
        if path and item.opname in ("LOAD_ATTR", "LOAD_METHOD"):
            path.append(item.argval)
            continue
        if path:
            yield tuple(path)
        is_global = item.opname in ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")
        path = [item.argval] if is_global else []


def _iter_imported(instructions: Sequence[dis.Instruction]) -> Iterator[str | None]:
    steps = [item for item in instructions if item.opname != "PUSH_NULL"]
    for at, item in enumerate(steps):
        is_load = item.opname.startswith("LOAD_") and item.opcode not in dis.hasconst
        if is_load and item.argval in IMPORTING_FUNCTIONS:
            name, *after = steps[at + 1 : at + 3]
            is_literal = name.opname == "LOAD_CONST" and type(name.argval) is str
            is_alone = bool(after) and "CALL" in after[0].opname
            yield name.argval if is_literal and is_alone else None
