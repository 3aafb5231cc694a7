"""Checks the arguments of a pipeline's steps as they are added, and gives steps readable names."""

from __future__ import annotations

import operator
import os
import sys
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any

from msgspec.structs import asdict

from map_reduce import maps
from map_reduce.calls import CallPolicy, choose_policy, is_async
from map_reduce.errors import ConfigError, FunctionError, shortened, shown
from map_reduce.job import Options, check_options
from map_reduce.util.environment import PACKAGE_FOLDER
from map_reduce.util.user_warnings import warn

if TYPE_CHECKING:
    from map_reduce.plan.plan import ItemKey

NAME_CHARACTERS_MAX = 40


def find_user_line() -> str:
    """Return the file and line of the user's code that is calling this library."""
    frame = sys._getframe()
    while frame.f_back is not None and _is_library_stack_frame(frame):
        if frame.f_globals.get("__package__") == "map_reduce.cli":
            return "the command line"
        frame = frame.f_back
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def _is_library_stack_frame(frame: FrameType) -> bool:
    """Return whether a stack frame belongs to this library.

    Frames of ``contextlib`` count too, because the library's context managers are entered through
    it.
    """
    is_own = frame.f_code.co_filename.startswith(PACKAGE_FOLDER)
    return is_own or frame.f_globals.get("__name__") == "contextlib"


def name_call(method: str, *arguments: Any) -> str:
    """Return a step's display name in the form of a call, such as "filter(is_paid)"."""
    names = ", ".join(
        _format_step_argument(argument) for argument in arguments if argument is not None
    )
    return f"{method}({shortened(names, NAME_CHARACTERS_MAX)})"


def _format_step_argument(argument: Any) -> str:
    if isinstance(argument, partial):
        return _format_step_argument(argument.func)
    if isinstance(argument, dict | tuple):
        return ", ".join(map(repr, argument))
    if isinstance(argument, maps.Fields | maps.MatchedGroups | maps.Matches):
        return argument.__qualname__
    if callable(argument):
        name = getattr(argument, "__name__", None) or getattr(argument, "name", None)
        return name.strip("<>") if isinstance(name, str) else type(argument).__name__
    return repr(argument)


def check_function(method: str, function: Any, *, can_be_async: bool = False) -> Callable[..., Any]:
    """Validate and return a step's function. Raises FunctionError if it is not usable."""
    if not callable(function):
        raise FunctionError(
            f"{method} needs a function, not {type(function).__name__} ({shown(function)})"
        )
    if not can_be_async and is_async(function):
        raise FunctionError(
            f"{method} got an async function, which only steps such as map and with_column can "
            "call; compute what you need in one of these steps"
        )
    checked: Callable[..., Any] = function
    return checked


def choose_step_policy(
    method: str,
    function: Any,
    concurrency: object,
    rate: object,
    retry: object,
    version: object,
    dedupe: object,
    calls_max: object,
    is_managed: bool = False,
) -> CallPolicy | None:
    """Return a step's call policy, or None if it needs none. Raises FunctionError or ConfigError.

    Args:
        is_managed: whether the step needs a stage of managed calls even without limits.
    """
    check_function(method, function, can_be_async=True)
    policy = choose_policy(function, concurrency, rate, retry, version, dedupe, calls_max)
    if policy is None and is_managed:
        policy = CallPolicy(has_limits=False)
    if policy is not None and maps.is_ready_made(function):
        raise ConfigError(
            f"{name_call(method, function)}: a built-in function does not accept concurrency, "
            "rate, retry, version, dedupe, calls_max or default; remove these arguments"
        )
    return policy


def as_default(default: Any) -> Callable[[], Any] | None:
    """Wrap the ``default`` argument in a function for ``ResultRule``; None if it was not given."""
    return None if default is ... else partial(operator.getitem, (default,), 0)


def check_key(method: str, key: Any) -> ItemKey:
    """Validate a step's key, and return it in the plan's form. Raises FunctionError if invalid."""
    if key is None or type(key) is int or isinstance(key, str):
        return key
    if callable(key):
        return check_function(method, key)
    if isinstance(key, list | tuple) and key and all(isinstance(n, str | int) for n in key):
        return tuple(key)
    raise FunctionError(
        f"the key of {method} must be a function, the name of a column, or a list of names, "
        f"got {shown(key)}"
    )


def check_count(method: str, count: Any, least: int = 0) -> int:
    """Return an item count. Raises ConfigError unless it is an integer >= ``least``."""
    if not hasattr(count, "__index__") or isinstance(count, bool) or count < least:
        raise ConfigError(f"{method} needs a whole number of at least {least}, got {shown(count)}")
    return operator.index(count)


def check_pipeline_options(options: Options | None) -> Options:
    """Validate and return the options for a pipeline or a loop. Raises ConfigError."""
    options = Options() if options is None else check_options(options)
    for limit in ("concurrency", "rate", "retry", "calls_max"):
        if (value := getattr(options, limit)) is not None:
            raise ConfigError(
                f"in a pipeline, {limit} belongs to the step that makes the calls; remove it from "
                f"the options, and write .map(function, {limit}={shown(value)})"
            )
    return options


def warn_of_unused_version(step: str, policy: CallPolicy) -> None:
    """Warn if a step has a ``version``, which has no effect because the cache is disabled."""
    if policy.version is not None:
        warn(
            f"{step} has a version, but the cache is off, so each run makes all its calls again. "
            "To keep the results, pass options=Options(cache=True)"
        )


def merge_options(one: Options, other: Options) -> Options:
    """Return the options for a pipeline with two inputs. Raises ConfigError if they conflict."""
    defaults = asdict(Options())
    merged = asdict(one)
    for name, value in asdict(other).items():
        if merged[name] == defaults[name]:
            merged[name] = value
        elif value not in (merged[name], defaults[name]):
            raise ConfigError(
                f"one input has {name}={merged[name]!s} and the other {name}={value!s}, but "
                "options apply to the whole pipeline; give both the same value"
            )
    return Options(**merged)


def reject_model_class(function: object, method: str = "map_batches") -> None:
    """Raise FunctionError if a method on batches is given a class with callable instances.

    Ray Data accepts such a class for a model. A class whose constructor can turn a batch into items
    is accepted like any other function.
    """
    if not isinstance(function, type) or type(function).__call__ is not type.__call__:
        return
    defined = {name for base in function.__mro__[:-1] for name in vars(base)}
    gives_items = {"__new__", "__iter__", "__getitem__", "__await__", "__arrow_c_stream__"}
    if "__call__" in defined and not defined & gives_items:
        name = function.__name__
        raise FunctionError(
            f"{method} needs a function, but {name} is a class. To make one instance in each "
            f"worker, write get_model = per_worker(lambda: {name}()) and "
            f"{method}(lambda batch: get_model()(batch))"
        )
