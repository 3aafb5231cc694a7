"""Compiles Python expressions and lambdas from the command line into functions.

These functions are pickled as source text, and compiled again in each worker. The cache therefore
also identifies them by their source text.
"""

from __future__ import annotations

import ast
import builtins
import copy
import importlib
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import reduce
from typing import Any, NamedTuple

from map_reduce.cli.numerals import MISSING, Numerals
from map_reduce.counters import origin
from map_reduce.errors import FunctionError, did_you_mean, shown
from map_reduce.util.column_names import find_name
from map_reduce.util.written_numbers import UNKNOWN, DecimalMarkError, parse_number

MODULES = (
    *("base64", "collections", "csv", "datetime", "decimal", "functools", "hashlib", "html"),
    *("ipaddress", "itertools", "json", "math", "operator", "os", "pathlib", "random", "re"),
    *("shlex", "statistics", "string", "time", "unicodedata", "urllib"),
)
"""Modules that an expression can use without importing them."""

RECORD_NAMES = {
    "line": "_as_line(_record)",
    "row": "_as_row(_record)",
    "f": "_split(_record, _separator)",
    "NF": "len(_split(_record, _separator))",
    "FNR": "_origin().number + 1",
    "FILENAME": "_origin().file",
}
"""Variables that describe the current record in an expression, and the code that computes each."""

_CONVERSIONS = ("num", "_num_or_text")
_TEXT_FUNCTIONS = ("str", "format", "join", "strftime", "zfill", "ljust", "rjust")
_OPERATORS: dict[type, str] = {
    ast.Sub: "sub",
    ast.Mult: "mul",
    ast.Div: "truediv",
    ast.FloorDiv: "floordiv",
    ast.Mod: "mod",
    ast.Pow: "pow",
    ast.In: "in",
    ast.NotIn: "not in",
    ast.Eq: "eq",
    ast.NotEq: "ne",
    ast.Lt: "lt",
    ast.LtE: "le",
    ast.Gt: "gt",
    ast.GtE: "ge",
}
_CAPITALISED = {"line": "Line", "row": "Row", "f": "F"}
_UNAMBIGUOUS = {"line": "f[0]", "row": "f[0]", "f": "f[1:]", "NF": "len(f)", "FNR": "+FNR"}
_SUBMODULES = {"urllib": ("parse", "request")}
_LAMBDA = re.compile(r"\s*lambda[\s:*]")
_AWK_SYNTAX = (
    (r"\$0", "line"),
    (r"\$NF\b", "f[-1]"),
    (r"\$(\d+)", r"f[\1]"),
    (r"\$([^\W\d]\w*)", r'row["\1"]'),
    (r"\s*&&\s*", " and "),
    (r"\s*\|\|\s*", " or "),
    (r"(?<![=!<>:])=(?!=)", "=="),
)


class Notation(NamedTuple):
    """The input's field separator and decimal mark, from ``--separator`` and ``--decimal``."""

    separator: str | None = None
    decimal: str | None = None
    recognised: str = UNKNOWN
    """The decimal mark that was detected in a sample of the input files."""

    def to_number(self, value: Any) -> Any:
        """Parse a string as a number, or raise ValueError.

        A missing value becomes NaN. Any other value that is not a string is returned unchanged.
        """
        number = self.to_number_or_text(value)
        if isinstance(number, str):
            raise ValueError(f"{shown(value)} is not a number")
        return number

    def to_number_or_text(self, value: Any) -> Any:
        """Convert a value like :meth:`to_number`, but return a non-numeric string unchanged."""
        if not isinstance(value, str):
            return math.nan if value is None else value
        if value.strip() in MISSING:
            return math.nan
        try:
            return parse_number(value, self.decimal or self.recognised)
        except DecimalMarkError:
            raise ValueError(
                f"the value of {shown(value)} depends on the decimal mark; specify the mark "
                "for all numbers with --decimal , or --decimal ."
            ) from None
        except ValueError:
            return value


class Inline:
    """A function that is defined by an expression or a lambda on the command line.

    Attributes:
        tree: the syntax tree of the expression, or of the lambda's body.
        parameters: the names of the function's parameters. Empty for an expression over a record.
        names: the expression's free variables.
    """

    def __init__(self, text: str, flag: str, parameters: tuple[str, ...], notation: Notation):
        self._arguments = (text, flag, parameters, notation)
        self.__name__ = self.__qualname__ = text
        whole = self.tree = self._converted = _parse(text, flag)
        self.names = _free_names(whole)
        self.parameters = given = parameters
        self._numerals = numerals = _NumeralCallInserter(flag)
        if isinstance(whole, ast.Lambda):
            self.tree = whole.body
            given = ()
            self.parameters = tuple(argument.arg for argument in whole.args.args)
            source = ast.unparse(numerals.rewrite(whole))
        elif parameters:
            source = f"lambda {', '.join(parameters)}: ({ast.unparse(numerals.rewrite(whole))})"
        else:
            given = tuple(sorted(self.names & RECORD_NAMES.keys()))
            self._converted = _NumericFieldConverter().visit(_parse(text, flag))
            body = ast.unparse(_MatchColumnNames().visit(numerals.rewrite(self._converted)))
            values = ", ".join(RECORD_NAMES[name] for name in given)
            cells = sorted({*given}.intersection(_names_used_as_cells(whole)))
            checks = "".join(f"_reject_column(_record, {name!r}) or " for name in cells)
            source = f"lambda _record: {checks}(lambda {', '.join(given)}: ({body}))({values})"
        scope = {**_HELPERS, "_separator": notation.separator, **_import_modules(self.names)}
        scope |= {"num": notation.to_number, "_num_or_text": notation.to_number_or_text}
        where = f"--{flag} {text!r}"
        scope["_numerals"] = Numerals(where, notation.to_number_or_text, is_lambda(text))
        unknown = self.names - {*given, *scope, *vars(builtins)}
        unknown |= self.names.intersection(_names_used_as_cells(whole)).difference(given)
        if unknown:
            known = self.parameters or tuple(RECORD_NAMES)
            raise _unknown_name_error(text, flag, min(unknown), known)
        self._function: Callable[..., Any] = eval(compile(source, f"<--{flag}>", "eval"), scope)

    def __call__(self, *arguments: Any) -> Any:
        try:
            return self._function(*arguments)
        except KeyError as error:
            name: Any = error.args[0] if error.args else None
            if self.parameters or name not in _string_subscripts(self.tree):
                raise
            hint = did_you_mean(name, map(str, arguments[0]))
            raise ValueError(
                f'the row has no "{name}"{hint or "."} If some rows do not have it, write '
                f'{_string_subscripts(self.tree)[name]}.get("{name}"), '
                "which is then a missing value"
            ) from None

    def __reduce__(self) -> Any:
        return Inline, self._arguments

    def __repr__(self) -> str:
        return self.__name__

    @property
    def uses_column_names(self) -> bool:
        """Whether the function needs table rows as records, as ``row["city"]`` does."""
        if not self.parameters:
            return "row" in self.names
        record = self.parameters[-1]
        return record == "row" or any(
            isinstance(_constant_subscript(node, record), str) for node in ast.walk(self.tree)
        )

    @property
    def returns_string(self) -> bool:
        """Whether the result is explicitly converted to a string, as in ``str(f[1])``."""
        return _callee_name(self._result_node) == "str"

    @property
    def returns_string_value(self) -> bool:
        """Whether the last cell of the result is explicitly converted to a string."""
        return _callee_name(self._value_node) == "str"

    def result_column_names(self) -> tuple[str, ...]:
        """Return a column name for each result cell, such as ``city`` for ``row["city"]``."""
        return _derive_column_names(self._result_node)

    def list_numeric_fields(self, *, with_value: bool, with_operands: bool) -> list[int | str]:
        """Return the names or positions of the fields that the function reads as numbers.

        Args:
            with_value: whether the last cell of the result is also converted to a number.
            with_operands: whether to include fields that are numbers only if the other operands
                are, as in ``f[1] + f[2]``.
        """
        parts = [
            node.args[0]
            for node in ast.walk(self._converted)
            if isinstance(node, ast.Call) and node.args and ast.unparse(node.func) in _CONVERSIONS
        ]
        parts += [self._value_node] if with_value else []
        parts += self._numerals.operands if with_operands else []
        records = ("f", "row", *self.parameters[-1:])
        found = (_constant_subscript(one, name) for one in _list_values(parts) for name in records)
        return [field for field in found if field and type(field) in (int, str)]

    @property
    def _value_node(self) -> ast.expr:
        result = self._result_node
        return result.elts[-1] if isinstance(result, ast.Tuple) and result.elts else result

    @property
    def _result_node(self) -> ast.expr:
        """The syntax tree of the result, or of its first element if the result is a list."""
        if isinstance(self.tree, ast.ListComp | ast.GeneratorExp):
            return self.tree.elt
        return (
            self.tree.elts[0] if isinstance(self.tree, ast.List) and self.tree.elts else self.tree
        )


def is_lambda(text: str) -> bool:
    """Return whether a string starts like a lambda, even if it has a syntax error."""
    return bool(_LAMBDA.match(text))


def uses_names(text: str, names: Mapping[str, str] | tuple[str, ...]) -> bool:
    """Return whether an expression uses any of ``names``, even if it has a syntax error."""
    try:
        return not _free_names(ast.parse(text.strip(), mode="eval")).isdisjoint(names)
    except (SyntaxError, ValueError):
        return "$" in text or not set(re.findall(r"\w+", text)).isdisjoint(names)


class _NumberedFields(list[Any]):
    """A record's fields, indexed as in awk: 0 is the whole record, and a missing field is ""."""

    __slots__ = ("record",)
    record: Any

    def __getitem__(self, index: Any) -> Any:
        if type(index) is slice:
            start, stop = (end - 1 if end and end > 0 else end for end in (index.start, index.stop))
            return list.__getitem__(self, slice(start, stop, index.step))
        if not index:
            return self.record
        try:
            return list.__getitem__(self, index - 1 if index > 0 else index)
        except IndexError:
            return ""


def _split(record: Any, separator: str | None) -> _NumberedFields:
    if isinstance(record, str):
        fields = _NumberedFields(record.split(separator) if record else ())
    else:
        fields = _NumberedFields(record.values() if isinstance(record, Mapping) else record)
    fields.record = record
    return fields


def _as_line(record: Any) -> Any:
    if not isinstance(record, str | bytes):
        raise TypeError(
            'the records are rows, not lines: write row instead of line, or row["line"] for a '
            "column of that name"
        )
    return record


def _as_row(record: Any) -> Any:
    if isinstance(record, str):
        raise TypeError(
            "the records are lines, which have no columns: write line or f[1] instead of row, or "
            "add --input-format csv or --input-format jsonl"
        )
    return record


def _spelled(row: Any, name: str) -> str:
    return name if not isinstance(row, dict) or name in row else find_name(name, row) or name


def _reject_column(record: Any, name: str) -> None:
    """Raise FunctionError if the record has a column with a reserved name, such as ``line``."""
    can_show = type(record) is str or isinstance(record, dict)
    if can_show and (name in record or _CAPITALISED.get(name, name) in record):
        # This pattern matches the name in a CSV header, or as a key of a JSON object.
        in_header = rf'(?i)(^|[,;|\t]) *"?{name}"? *([,;|\t]|$)|[{{,] *"{name}" *:'
        if isinstance(record, dict) or (re.search(in_header, record) and origin().number == 0):
            raise FunctionError(
                f"the input has a column {name!r}, but the name {name} has another meaning in "
                f'expressions. For the column write row["{name}"], and for the other meaning '
                f"{_UNAMBIGUOUS.get(name, f'format({name})')}"
            )


_HELPERS = {
    "_reject_column": _reject_column,
    "_spelled": _spelled,
    "_split": _split,
    "_as_line": _as_line,
    "_as_row": _as_row,
    "_origin": origin,
}


class _NumericFieldConverter(ast.NodeTransformer):
    """Converts a field to a number if it is compared with a number or used in arithmetic.

    Otherwise ``f[9] == 500`` would be false for every line, and ``f[9] * 2`` would repeat the
    string.
    """

    def visit_Compare(self, node: ast.Compare) -> ast.AST:
        self.generic_visit(node)
        operands = [node.left, *node.comparators]
        if any(map(_is_number, operands)):
            is_ordered = any(isinstance(op, ast.Lt | ast.LtE | ast.Gt | ast.GtE) for op in node.ops)
            convert = "num" if is_ordered else "_num_or_text"
            if not (isinstance(node.ops[0], ast.In | ast.NotIn) and _is_number(node.left)):
                node.left, *node.comparators = (self._convert(part, convert) for part in operands)
        return node

    def visit_BinOp(self, node: ast.BinOp) -> ast.AST:
        self.generic_visit(node)
        if _is_number(node):
            node.left, node.right = self._convert(node.left), self._convert(node.right)
        return node

    def visit_UnaryOp(self, node: ast.UnaryOp) -> ast.AST:
        self.generic_visit(node)
        if isinstance(node.op, ast.USub | ast.UAdd):
            node.operand = self._convert(node.operand)
        return node

    def _convert(self, node: ast.expr, function: str = "num") -> ast.expr:
        if not _is_field(node):
            return node
        return ast.Call(ast.Name(function, ast.Load()), [node], [])


class _NumeralCallInserter(ast.NodeTransformer):
    """Rewrites operations into :class:`Numerals` calls, unless the operand types are evident.

    Attributes:
        operands: the operands whose decimal mark can affect the result.
    """

    def __init__(self, flag: str) -> None:
        self.operands: list[ast.expr] = []
        self._flag = flag
        self._keys: list[ast.expr] = []

    def rewrite(self, tree: ast.expr) -> ast.expr:
        tree = copy.deepcopy(tree)
        cells = tree.elts if isinstance(tree, ast.Tuple) else [tree]
        self._keys = {"key": cells, "map": cells[:-1]}.get(self._flag, [])
        rewritten: ast.expr = self.visit(tree)
        return rewritten

    def visit_BinOp(self, node: ast.BinOp) -> ast.AST:
        is_sum = isinstance(node.op, ast.Add)
        terms = _list_terms(node) if is_sum else [node.left, node.right]
        is_clear = any(map(_is_text, terms)) or all(map(_is_converted, terms))
        if is_sum and self._flag != "value" and not any(map(_is_number, terms)):
            # Slices are usually concatenated on purpose, for example to build a key from a date.
            is_clear |= any(map(_is_slice, terms))
        if not is_sum and (is_clear or type(node.op) not in _OPERATORS):
            return self.generic_visit(node)
        terms = [*map(self.visit, terms)]
        if is_clear:
            return reduce(lambda left, right: ast.BinOp(left, ast.Add(), right), terms)
        self.operands += copy.deepcopy(terms)
        if is_sum:
            return _call("add", ast.Constant(node in self._keys), *terms)
        return _call("calculate", ast.Constant(_OPERATORS[type(node.op)]), *terms)

    def visit_Compare(self, node: ast.Compare) -> ast.AST:
        if not all(map(_can_be_repeated, node.comparators[:-1])):
            return self.generic_visit(node)
        operands = [node.left, *node.comparators]
        tests = [self._compare(op, *operands[at : at + 2]) for at, op in enumerate(node.ops)]
        return tests[0] if len(tests) == 1 else ast.BoolOp(ast.And(), tests)

    def _compare(self, op: ast.cmpop, left: ast.expr, right: ast.expr) -> ast.expr:
        is_in = isinstance(op, ast.In | ast.NotIn)
        sides = [left, *getattr(right, "elts", ())] if is_in else [left, right]
        quoted = [side for side in sides if isinstance(side, ast.Constant) and _is_text(side)]
        is_clear = (
            isinstance(op, ast.Is | ast.IsNot)
            or len(sides) == 1
            or all(map(_is_converted, sides))
            or any(_is_text(side) for side in sides if side not in quoted)
            or not all(re.search(r"\d", str(side.value)) for side in quoted)
        )
        left, right = (self.visit(copy.deepcopy(side)) for side in (left, right))
        if is_clear:
            return ast.Compare(left, [op], [right])
        name = _OPERATORS[type(op)]
        self.operands += [] if is_in or name in ("eq", "ne") else copy.deepcopy(sides)
        return _call("compare", ast.Constant(name), left, right, ast.Constant(bool(quoted)))

    def visit_Call(self, node: ast.Call) -> ast.AST:
        cells = [cell for one in node.args for cell in getattr(one, "elts", [one])]
        cells = [getattr(cell, "elt", cell) for cell in cells]
        is_clear = any(map(_is_text, cells)) or any(word.arg == "key" for word in node.keywords)
        self.generic_visit(node)
        if is_clear or ast.unparse(node.func) not in ("min", "max", "sorted"):
            return node
        self.operands += copy.deepcopy(cells)
        return _call("order", node.func, *node.args, keywords=node.keywords)


def _list_terms(node: ast.expr) -> list[ast.expr]:
    """Return the terms of ``a + b + …``."""
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return [*_list_terms(node.left), node.right]
    return [node]


def _is_converted(node: ast.expr) -> bool:
    return _is_number(node) or _callee_name(node) in _CONVERSIONS


def _call(method: str, *arguments: ast.expr, keywords: Iterable[ast.keyword] = ()) -> ast.expr:
    function = ast.Attribute(ast.Name("_numerals", ast.Load()), method, ast.Load())
    return ast.Call(function, [*arguments], [*keywords])


class _MatchColumnNames(ast.NodeTransformer):
    """Lets ``row["city"]``, ``row.get("city")`` and ``"city" in row`` match the column ``City``."""

    def visit_Subscript(self, node: ast.Subscript) -> ast.AST:
        self.generic_visit(node)
        node.slice = _add_name_matching(node.value, node.slice)
        return node

    def visit_Call(self, node: ast.Call) -> ast.AST:
        self.generic_visit(node)
        if isinstance(node.func, ast.Attribute) and node.func.attr == "get" and node.args:
            node.args[0] = _add_name_matching(node.func.value, node.args[0])
        return node

    def visit_Compare(self, node: ast.Compare) -> ast.AST:
        self.generic_visit(node)
        if isinstance(node.ops[0], ast.In | ast.NotIn):
            node.left = _add_name_matching(node.comparators[0], node.left)
        return node


def _add_name_matching(row: ast.expr, name: ast.expr) -> ast.expr:
    is_name = isinstance(name, ast.Constant) and isinstance(name.value, str)
    if is_name and ast.unparse(row) == "row":
        return ast.Call(ast.Name("_spelled", ast.Load()), [row, name], [])
    return name


def _list_values(nodes: Iterable[ast.expr]) -> Iterator[ast.expr]:
    """Yield the subexpressions from which the given expressions can take their values.

    For example, ``a.strip() or 0`` yields ``a`` and ``0``.
    """
    for node in nodes:
        if isinstance(node, ast.IfExp):
            yield from _list_values((node.body, node.orelse))
        elif isinstance(node, ast.BoolOp):
            yield from _list_values(node.values)
        elif isinstance(node, ast.Call) and isinstance(method := node.func, ast.Attribute):
            if method.attr == "get" and node.args:
                yield ast.Subscript(method.value, node.args[0], ast.Load())
            elif method.attr.endswith("strip") and ast.unparse(method.value) != "str":
                yield from _list_values((method.value,))
        else:
            yield node


def _is_number(node: ast.expr) -> bool:
    """Return whether an expression is evidently a number, or a collection of numbers."""
    if isinstance(node, ast.Constant):
        return type(node.value) in (int, float)
    if isinstance(node, ast.UnaryOp):
        return isinstance(node.op, ast.USub | ast.UAdd)
    if isinstance(node, ast.Tuple | ast.List | ast.Set):
        return bool(node.elts) and all(map(_is_number, node.elts))
    if isinstance(node, ast.Call):
        return ast.unparse(node.func) in ("num", "int", "float", "len", "round", "abs", "range")
    if isinstance(node, ast.BinOp):
        sides = (node.left, node.right)
        if isinstance(node.op, ast.Add):
            return any(map(_is_number, sides))
        return all(_is_number(side) or _is_field(side) for side in sides)
    return isinstance(node, ast.Name) and node.id in ("NF", "FNR")


def _is_text(node: ast.expr) -> bool:
    """Return whether an expression is evidently a string."""
    if isinstance(node, ast.BinOp):
        return _is_text(node.left) or _is_text(node.right)
    if isinstance(node, ast.Constant):
        return isinstance(node.value, str)
    return isinstance(node, ast.JoinedStr) or _callee_name(node) in _TEXT_FUNCTIONS


def _is_field(node: ast.expr) -> bool:
    """Return whether an expression reads a field, like ``row.get("n")`` or ``f[1] or 0``."""
    values = [value for value in _list_values([node]) if not _is_number(value)]
    return bool(values) and all(
        isinstance(value, ast.Subscript)
        and ast.unparse(value.value) in ("f", "row")
        and not _is_slice(value)
        for value in values
    )


def _is_slice(node: ast.expr) -> bool:
    return isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Slice)


def _callee_name(node: ast.AST) -> str:
    """Return the name of the called function or method, or "" if the node is not a call."""
    return ast.unparse(node.func).rpartition(".")[2] if isinstance(node, ast.Call) else ""


def _can_be_repeated(node: ast.expr) -> bool:
    has_effects = any(isinstance(part, ast.Call | ast.NamedExpr) for part in ast.walk(node))
    return _is_field(node) or not has_effects


def _names_used_as_cells(tree: ast.expr) -> Iterator[str]:
    """Yield the variables that are used like columns, as in ``type == "car"`` or ``num(id)``."""
    cells = [*tree.elts] if isinstance(tree, ast.Tuple) else [tree]
    for node in ast.walk(tree):
        if isinstance(node, ast.BinOp):
            cells += [] if isinstance(node.op, ast.BitOr) else [node.left, node.right]
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in (
            "num",
            "int",
            "float",
            "str",
        ):
            cells += node.args
        elif isinstance(node, ast.Compare):
            sides = [node.left, *node.comparators]
            parts = [part for side in sides for part in getattr(side, "elts", [side])]
            if any(isinstance(part, ast.Constant) or _is_field(part) for part in parts):
                cells += sides[:-1] if isinstance(node.ops[-1], ast.In | ast.NotIn) else sides
    return (cell.id for cell in _list_values(cells) if isinstance(cell, ast.Name))


def _constant_subscript(node: ast.AST, name: str) -> Any:
    """Return the constant in ``name[constant]``, or None if the node has a different form."""
    if isinstance(node, ast.Subscript) and ast.unparse(node.value) == name:
        # literal_eval() fails if the subscript is not a constant.
        with suppress(ValueError, TypeError):
            return ast.literal_eval(node.slice)
    return None


def _string_subscripts(tree: ast.expr) -> dict[Any, str]:
    """Map each string subscript of ``row`` to the source code of the object that it indexes.

    For example, in ``row["user"]["id"]``, the key ``id`` maps to ``row['user']``.
    """
    return {
        node.slice.value: owner
        for node in ast.walk(tree)
        if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant)
        if _is_text(node.slice) and re.match(r"row\b", owner := ast.unparse(node.value))
    }


def _derive_column_names(node: ast.expr) -> tuple[str, ...]:
    if isinstance(node, ast.Tuple):
        return tuple(name for part in node.elts for name in _derive_column_names(part))
    if (column := _constant_subscript(node, "row")) is not None:
        return (str(column),)
    field = _constant_subscript(node, "f")
    return (ast.unparse(node) if field is None else f"f{field}",)


def _parse(text: str, flag: str) -> ast.expr:
    try:
        return ast.parse(text.strip(), mode="eval").body
    except (SyntaxError, ValueError) as error:
        problem = f"--{flag} {text!r}: this is not a Python expression: {error.args[0]}"
    # Translate awk syntax outside of string literals. If the result parses, suggest it.
    parts = re.split(r"""("[^"]*"|'[^']*')""", text.strip())
    for pattern, replacement in _AWK_SYNTAX:
        parts[::2] = (re.sub(pattern, replacement, part) for part in parts[::2])
    try:
        ast.parse(corrected := "".join(parts), mode="eval")
    except (SyntaxError, ValueError):
        raise FunctionError(problem) from None
    raise FunctionError(f"{problem}; write {_format_shell_flag(flag, corrected)}")


def _format_shell_flag(flag: str, text: str) -> str:
    # This is imported lazily, because only an error message needs it.
    import shlex

    return f"--{flag} {shlex.quote(text)}"


def _free_names(tree: ast.AST) -> set[str]:
    nodes = list(ast.walk(tree))
    names = [node for node in nodes if isinstance(node, ast.Name)]
    bound = {node.arg for node in nodes if isinstance(node, ast.arg)}
    bound |= {name.id for name in names if isinstance(name.ctx, ast.Store)}
    return {name.id for name in names} - bound


def _import_modules(names: set[str]) -> dict[str, Any]:
    for name in names & _SUBMODULES.keys():
        for submodule in _SUBMODULES[name]:
            importlib.import_module(f"{name}.{submodule}")
    return {name: importlib.import_module(name) for name in names.intersection(MODULES)}


def _unknown_name_error(text: str, flag: str, name: str, known: tuple[str, ...]) -> FunctionError:
    problem = f"--{flag} {text!r}: {name!r} is "
    if name in (*MODULES, "num", *vars(builtins)):
        problem += "a function or a module"
    else:
        problem += f"not defined{did_you_mean(name, known + MODULES)}"
    problem += f"; an expression can use {', '.join(known)}, and modules such as re, math and json"
    if "row" in known:
        problem += f'. For a column write row["{name}"], and for a string "{name}"'
    return FunctionError(problem)
