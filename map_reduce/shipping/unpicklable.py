"""Finds the part of an object that cannot be pickled, and explains it to the user.

The search starts at the whole object and repeatedly descends into the first part that cannot be
pickled on its own. It stops at an unpicklable object whose parts can all be pickled. The error
message names that object.
"""

from __future__ import annotations

import functools
import inspect
import re
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from map_reduce.analysis.bytecode import global_names
from map_reduce.errors import shortened, shown, with_article
from map_reduce.pickling import shared_objects
from map_reduce.pickling.introspection import get_annotations
from map_reduce.pickling.ownership import THIS_LIBRARY
from map_reduce.shipping import script

STEPS_MAX = 20
"""Maximum depth of the search for an unpicklable object."""


TRIALS_MAX = 2000
"""Maximum number of objects that the search tries to pickle."""

_PUBLIC_PACKAGES = (f"{THIS_LIBRARY}.client.", f"{THIS_LIBRARY}.pipeline.", "multiprocessing.")

_SHARED_TYPE = re.compile(r"(\(|is a )multiprocessing\.")

_THREAD_TYPE = re.compile(r"(\(|is a )(_thread|_queue)\.")


# A (description, object) pair. The description says how the parent refers to the object, such as
# "uses the global 'x'".
_Part = tuple[str, Any]


def find_unpicklable(value: Any, dumps: Callable[[Any], bytes]) -> str | None:
    """Return a sentence that names the unpicklable part of ``value``, or None if it can be pickled.

    For example: it uses the global 'connection' (sqlite3.Connection), which cannot be pickled.
    """
    error = pickling_error(value, dumps)
    if error is None:
        return None
    path: list[str] = []
    culprit = value
    seen = {id(value)}
    trials = 0
    while len(path) < STEPS_MAX and not (_is_too_deep(error) and _is_data(culprit)):
        if str(type(culprit).__module__).startswith(_PUBLIC_PACKAGES):
            # The internals of these objects mean nothing to the user.
            break
        for how, part in _referenced_parts(culprit):
            trials += 1
            if id(part) in seen or trials > TRIALS_MAX:
                continue
            seen.add(id(part))
            failure = pickling_error(part, dumps)
            if failure is not None:
                if _is_too_deep(failure) and _are_linked_nodes(culprit, part):
                    # Do not descend along a linked structure, since naming one element is enough.
                    continue
                culprit = part
                error = failure
                path.append(f"{how} ({_type_name(part)})")
                break
        else:
            break
    reached = ", which ".join(path) if path else f"is {_add_article(culprit)}"
    if _is_too_deep(error):
        return f"it {reached}, which is nested too deeply to be pickled."
    return f"it {reached}, which cannot be pickled{_format_reason(error)}."


def hint_for_item(sentence: str) -> str:
    """Return a hint for an unpicklable item, given the result of :func:`find_unpicklable`."""
    if _SHARED_TYPE.search(sentence) or _THREAD_TYPE.search(sentence):
        return f"{shared_objects.SHARING_HINT}."
    return "Pass the data that map needs to create it instead."


def hint_for_function(sentence: str) -> str:
    """Return a hint for an unpicklable function, given the result of :func:`find_unpicklable`."""
    if "too deeply" in sentence:
        return "Use a flatter structure."
    if "global 'get_ipython'" in sentence:
        return "!commands and %magics work only in the notebook itself: use subprocess.run."
    if "(lazy_import)" in sentence:
        return "If only the nodes have this module, import it inside the function."
    if _SHARED_TYPE.search(sentence):
        return (
            f"{shared_objects.SHARING_HINT}. "
            "If only the function uses it, create it inside the function."
        )
    if "(generator)" in sentence:
        return "Convert it to a list first."
    if "handle.JobHandle)" in sentence:
        return (
            "Use the return value of its result() instead, or pass the job as the input of this "
            "one."
        )
    if "pipeline.Pipeline)" in sentence or "handle.PipelineHandle)" in sentence:
        return "Use join(), or collect the items into a list first."
    if "(a module), which has the global" in sentence:
        return "Import the names that you use, not the whole module: from … import …"
    names = sentence.rpartition("(")[2].lower()
    openable = ("connection", "socket", "file", "io", "client", "session", "cursor", "reader")
    verb = "Open" if any(word in names for word in openable) else "Create"
    hint = f"{verb} it inside the function instead."
    variables = re.findall(r"uses the global '(\w+)'", sentence)
    if variables and (expression := script.find_expression(variables[-1])) is not None:
        name = variables[-1]
        hint += (
            f" To {verb.lower()} it only once in each worker process, put this in its place, and "
            f"write {name}() in the function:\n\n"
            "    from map_reduce import per_worker\n\n"
            f"    @per_worker\n    def {name}():\n        return {expression}\n"
        )
    return hint


def pickling_error(value: Any, dumps: Callable[[Any], bytes]) -> Exception | None:
    """Try to pickle a value, and return the exception, or None on success."""
    try:
        dumps(value)
    except Exception as error:  # noqa: BLE001  # a user's __reduce__ can raise anything
        return error
    return None


def _is_too_deep(error: BaseException) -> bool:
    return isinstance(error, RecursionError) or isinstance(error.__cause__, RecursionError)


def _are_linked_nodes(value: Any, part: Any) -> bool:
    """Return whether ``value`` and ``part`` look like adjacent nodes of a linked list or tree."""
    return type(part) is type(value) and hasattr(part, "__dict__") and not callable(part)


def _is_data(value: Any) -> bool:
    return isinstance(value, Mapping | list | tuple | set | frozenset)


def _format_reason(error: Exception) -> str:
    text = str(error).strip().rstrip(".")
    if not text or (isinstance(error, TypeError) and text.startswith("cannot pickle ")):
        # Such an error only names the type, which our own message already does.
        return ""
    return f" ({shortened(text, 200)})"


def _referenced_parts(value: Any) -> Iterator[_Part]:
    """Yield the objects that are pickled as part of ``value``, most direct references first."""
    # Check the exact type, because a proxy can fool isinstance().
    if type(value) is types.FunctionType:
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
            yield f"has an entry for {shown(key, 40)}", part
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
        except ValueError:  # The cell is empty.
            continue
    for name in global_names(function.__code__):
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
    for name, part in get_annotations(function).items():
        yield f"has the annotation of {name!r}", part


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


def _add_article(value: Any) -> str:
    name = _type_name(value)
    return name if name.startswith("a ") else with_article(name)
