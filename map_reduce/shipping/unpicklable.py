"""Finds the part of a function that cannot be pickled, and explains it."""

from __future__ import annotations

import contextlib
import copy
import dis
import functools
import re
import sys
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from map_reduce.errors import shortened, shown
from map_reduce.pickling.changes import has_plain_state
from map_reduce.pickling.objects import THIS_LIBRARY, is_own
from map_reduce.pickling.pickler import annotations_of
from map_reduce.shipping import bytecode
from map_reduce.shipping.bundle import functions_of
from map_reduce.shipping.bytecode import inner_code
from map_reduce.util.lazy import Late

TYPE_CHECKING = False  # as in ``util/environment.py``

if TYPE_CHECKING:
    import inspect


else:
    inspect = Late("inspect")


# ----------------------------------------------------------------------
# Attributes that a job does not use, of the object whose methods are its functions, or define them.
#
# Many programs look like this::
#
#     class App:
#         def __init__(self):
#             self.server, self.database = ServerInterface(), connect()
#
#         def map(self, number, line): ...
#
#         def run(self):
#             self.server.startup(data, self.map, lambda word, counts: self.total(counts))
#
# Servers, connections and similar objects cannot be sent. If ``map`` does not use them, the object
# is sent without them. An attribute counts as used if the code of the function, or of a method that
# it names, contains its name. If a used attribute does not pickle, that is an error, as everywhere.


_OF_ITS_LIFE = frozenset(
    ("__init__", "__new__", "__post_init__", "__enter__", "__exit__", "__del__")
)

_NOT_CALLED = _OF_ITS_LIFE | {"__call__"}
"""Of installed classes also this: calling a test of ``unittest`` runs it."""


def without_unused(
    functions: Sequence[Any], pickles: Callable[[Any], bool]
) -> tuple[Any, ...] | None:
    """Return the same functions, whose objects lack unused attributes that do not pickle; None if
    there are no such attributes."""
    methods = [one for one in functions if _is_of_an_object(one)]
    local = _local_functions(functions)
    around = [cell.cell_contents for one in local for cell in _filled(one)]
    owners = [method.__self__ for method in methods]
    # A copy must not do at its end what the object does.
    owners += [one for one in around if has_plain_state(one) and not hasattr(one, "__del__")]
    bare: dict[int, Any] = {}
    for owner in {id(owner): owner for owner in owners}.values():
        of_it = [method.__func__ for method in methods if method.__self__ is owner]
        used = _names_used(type(owner), [*of_it, *local])
        left = [
            name
            for name, value in [*vars(owner).items()]
            if name not in used and not pickles(value)
        ]
        if left:
            bare[id(owner)] = made = copy.copy(owner)
            for name in left:
                del vars(made)[name]
    if not bare:
        return None
    bare |= _with_others_around(local, bare)
    return tuple(
        types.MethodType(one.__func__, bare[id(one.__self__)])
        if _is_of_an_object(one) and id(one.__self__) in bare
        else bare.get(id(one), one)
        for one in functions
    )


def _local_functions(functions: Sequence[Any]) -> list[types.FunctionType]:
    """Return those of the functions that use variables of a function around them, and the local
    functions among these variables."""
    found: dict[int, types.FunctionType] = {}
    todo = [*functions]
    while todo:
        one = todo.pop()
        if isinstance(one, types.FunctionType) and one.__closure__ and id(one) not in found:
            found[id(one)] = one
            todo += [cell.cell_contents for cell in _filled(one)]
    return [*found.values()]


def _filled(function: types.FunctionType) -> Iterator[types.CellType]:
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # its variable has no value yet
            _ = cell.cell_contents
            yield cell


def _with_others_around(
    functions: Sequence[types.FunctionType], others: Mapping[int, Any]
) -> dict[int, types.FunctionType]:
    """Return copies of local functions, by the ``id`` of each, around which are these objects."""
    cells = {id(cell): types.CellType() for one in functions for cell in one.__closure__ or ()}
    made: dict[int, types.FunctionType] = {}
    for one in functions:
        around = tuple(cells[id(cell)] for cell in one.__closure__ or ())
        made[id(one)] = new = types.FunctionType(
            one.__code__, one.__globals__, one.__name__, one.__defaults__, around
        )
        new.__kwdefaults__ = one.__kwdefaults__
        functools.update_wrapper(new, one)
        vars(new).pop("__wrapped__")
        vars(new).update(vars(one))
    for one in functions:
        for cell in _filled(one):
            held = cell.cell_contents
            cells[id(cell)].cell_contents = made.get(id(held), others.get(id(held), held))
    return made


def _is_of_an_object(function: Any) -> bool:
    return isinstance(function, types.MethodType) and has_plain_state(function.__self__)


def _names_used(kind: type, functions: Sequence[types.FunctionType]) -> set[str]:
    """Return the names in the code of these methods, and of the class's methods that they name.
    Strings count, too, because ``getattr`` can use them."""
    names: set[str] = set()
    todo = [*functions, *_special(kind)]
    while todo:
        found = set(_names_in(todo.pop())) - names
        names |= found
        for base in kind.__mro__:
            for name in found & vars(base).keys():
                todo += functions_of(vars(base)[name])
    return names


def _special(kind: type) -> Iterator[types.FunctionType]:
    """Yield the methods that Python calls by itself."""
    for base in kind.__mro__:
        others = _OF_ITS_LIFE if is_own(sys.modules.get(base.__module__)) else _NOT_CALLED
        for name, member in vars(base).items():
            if name.startswith("__") and name not in others:
                yield from functions_of(member)


def _names_in(function: types.FunctionType) -> Iterator[str]:
    for code in inner_code(function.__code__):
        yield from code.co_names
        yield from (constant for constant in code.co_consts if type(constant) is str)


# ------------------------------------------------------------------ what does not pickle


STEPS_MAX = 20
"""Largest depth of the search."""

TRIALS_MAX = 2000
"""Largest number of parts that are pickled as a test."""

_Part = tuple[str, Any]  # how the parent refers to it ("uses the global 'x'"), and the part


def find_unpicklable(value: Any, dumps: Callable[[Any], bytes]) -> str | None:
    """Return a sentence that names the part of ``value`` that does not pickle; None if all does.

    For example: it uses the global 'connection' (sqlite3.Connection), which cannot be pickled.
    """
    error = _failure(value, dumps)
    if error is None:
        return None
    way: list[str] = []
    culprit, seen, trials = value, {id(value)}, 0
    while len(way) < STEPS_MAX and not (_is_too_deep(error) and _is_data(culprit)):
        if type(culprit).__module__.startswith(f"{THIS_LIBRARY}.client."):
            break  # its parts tell a user nothing
        for how, part in _referred(culprit):
            trials += 1
            if id(part) in seen or trials > TRIALS_MAX:
                continue
            seen.add(id(part))
            failure = _failure(part, dumps)
            if failure is not None:
                if _is_too_deep(failure) and _is_linked(culprit, part):
                    continue  # one of many linked objects is enough
                culprit, error = part, failure
                way.append(f"{how} ({_type_name(part)})")
                break
        else:
            break
    reached = ", which ".join(way) if way else f"is {_with_article(culprit)}"
    if _is_too_deep(error):
        return f"it {reached}, which is nested too deeply to be pickled."
    return f"it {reached}, which cannot be pickled{_reason(error)}."


def advice_for_function(sentence: str) -> str:
    """Return advice about a function, for a ``sentence`` of :func:`find_unpicklable`."""
    if "too deeply" in sentence:
        return "Make it flatter."
    if "global 'get_ipython'" in sentence:
        return "!commands and %magics work only in the notebook itself: use subprocess.run."
    if "(generator)" in sentence:
        return "Make it a list first."
    if "handle.JobHandle)" in sentence:
        return (
            "Use the return value of its result() instead, or pass the job as the input of this "
            "one."
        )
    if "(a module), which has the global" in sentence:
        return "Import the names that you use, not the whole module: from … import …"
    names = sentence.rpartition("(")[2].lower()
    opened = ("connection", "socket", "file", "io", "client", "session", "cursor", "reader")
    verb = "Open" if any(word in names for word in opened) else "Make"
    advice = f"{verb} it inside the function instead."
    variables = re.findall(r"uses the global '(\w+)'", sentence)
    if variables and (made := bytecode.expression_of(variables[-1])) is not None:
        name = variables[-1]
        advice += (
            f" To {verb.lower()} it only once in each worker process, put this in its place, and "
            f"write {name}() in the function:\n\n"
            f"    @functools.cache\n    def {name}():\n        return {made}\n"
        )
    return advice


def _failure(value: Any, dumps: Callable[[Any], bytes]) -> Exception | None:
    try:
        dumps(value)
    except Exception as error:  # noqa: BLE001  # a user's __reduce__ can raise anything
        return error
    return None


def _is_too_deep(error: BaseException) -> bool:
    return isinstance(error, RecursionError) or isinstance(error.__cause__, RecursionError)


def _is_linked(value: Any, part: Any) -> bool:
    """Whether both are neighbours in a list or tree of linked objects."""
    return type(part) is type(value) and hasattr(part, "__dict__") and not callable(part)


def _is_data(value: Any) -> bool:
    return isinstance(value, Mapping | list | tuple | set | frozenset)


def _reason(error: Exception) -> str:
    text = str(error).strip().rstrip(".")
    if not text or (isinstance(error, TypeError) and text.startswith("cannot pickle ")):
        return ""  # it only names the type, as our message does
    return f" ({shortened(text, 200)})"


def _referred(value: Any) -> Iterator[_Part]:
    """Yield the objects that ``value`` refers to and that are pickled with it, nearest first."""
    if type(value) is types.FunctionType:  # a proxy can say that it is one, too
        yield from _function_parts(value)
    elif isinstance(value, types.MethodType):
        yield "is a method of an object", value.__self__
        yield "is the function", value.__func__
    elif isinstance(value, functools.partial):
        yield "calls the function", value.func
        for index, argument in enumerate(value.args):
            yield f"has the argument {index}", argument
        for name, argument in value.keywords.items():
            yield f"has the argument {name!r}", argument
    elif isinstance(value, types.ModuleType):
        for name, part in list(vars(value).items()):
            if not name.startswith("__"):
                yield f"has the global {name!r}", part
    elif isinstance(value, type):
        for base in value.__bases__:
            yield "has the base class", base
        yield from (_attribute(name, part) for name, part in list(vars(value).items()))
    elif isinstance(value, Mapping):
        for key, part in list(value.items()):
            yield "has the key", key
            yield f"has under {shown(key, 40)} an entry", part
    elif isinstance(value, list | tuple | set | frozenset):
        for index, part in enumerate(list(value)):
            yield f"has the element {index}", part
    elif isinstance(value, staticmethod | classmethod):
        yield "is the function", value.__func__
    elif isinstance(value, property):
        for part in (value.fget, value.fset, value.fdel):
            if part is not None:
                yield "calls the function", part
    else:
        wrapped = getattr(value, "__wrapped__", None)
        if wrapped is not None:
            yield "wraps the function", wrapped
        if not inspect.isbuiltin(value):
            yield "is of the class", type(value)
        yield from _attributes(value)


def _function_parts(function: types.FunctionType) -> Iterator[_Part]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            yield f"uses the variable {name!r} of the function around it", cell.cell_contents
        except ValueError:  # a cell that is not filled yet
            continue
    for name in _global_names(function.__code__):
        if name in function.__globals__:
            yield f"uses the global {name!r}", function.__globals__[name]
    defaults = function.__defaults__ or ()
    positional = function.__code__.co_varnames[: function.__code__.co_argcount]
    for name, part in zip(positional[len(positional) - len(defaults) :], defaults, strict=True):
        yield f"has the default {name}=", part
    for name, part in (function.__kwdefaults__ or {}).items():
        yield f"has the default {name}=", part
    for name, part in vars(function).items():
        yield _attribute(name, part)
    for name, part in annotations_of(function).items():
        yield f"has the annotation of {name!r}", part


def _global_names(code: types.CodeType) -> list[str]:
    names = [
        str(step.argval)
        for step in dis.get_instructions(code)
        if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")
    ]
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            names += _global_names(constant)
    return list(dict.fromkeys(names))


def _attribute(name: str, part: Any) -> _Part:
    return f"has the attribute {name!r}", part


def _attributes(value: Any) -> Iterator[_Part]:
    for name, part in list(getattr(value, "__dict__", {}).items()):
        yield _attribute(name, part)
    for kind in type(value).__mro__:
        slots = kind.__dict__.get("__slots__", ())
        for name in (slots,) if isinstance(slots, str) else slots:
            if name not in ("__dict__", "__weakref__") and hasattr(value, name):
                yield _attribute(name, getattr(value, name))


def _type_name(value: Any) -> str:
    kind = type(value)
    if isinstance(value, types.ModuleType):
        return "a module"
    if isinstance(value, types.FunctionType):
        return "a function"
    if isinstance(value, type):
        return "a class"
    if kind.__module__ in ("builtins", "__main__"):
        return kind.__qualname__
    return f"{kind.__module__}.{kind.__qualname__}"


def _with_article(value: Any) -> str:
    name = _type_name(value)
    return name if name.startswith("a ") else f"a {name}"
