"""Judges by their code whether steps can be slow, and whether later steps can depend on them."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Sequence
from functools import cache
from types import CodeType, FunctionType
from typing import Any

from msgspec.structs import astuple

from map_reduce.analysis.bytecode import has_loop, inner_code
from map_reduce.analysis.harmless import HarmlessValues, find_stateless_codes
from map_reduce.analysis.statements import assigns_into_object, iter_discarded_calls
from map_reduce.execution.pipeline.group_functions import OnGroups
from map_reduce.plan import plan
from map_reduce.shipping.function_state import keeps_state, list_user_code
from map_reduce.shipping.monkeypatches import MUTATING_METHODS

Operations = Sequence[plan.ItemOperation]

FUNCTIONS = (plan.MapItems, plan.FilterItems, plan.FlatMapItems)

_PLAIN_CALLS = frozenset(("sleep", "print", "debug", "info", "warning", "error", "exception"))
"""The functions whose effects a later step does not need."""

_PLAIN_METHODS = MUTATING_METHODS | {"sort", "reverse", "close", "raise_for_status"}
"""The same for the methods of a local variable."""

_MEMOIZED = type(cache(int))


def calls_other_code(operations: Operations) -> bool:
    """Return whether the steps can do more than compute with built-in functions.

    Otherwise they are almost always quick on a small input, and another stage would only cost time.
    """
    return _list_harmless_codes(operations) is None


def can_be_slow(operations: Operations) -> bool:
    """Return whether the steps can take long for a single item."""
    codes = _list_harmless_codes(operations)
    return codes is None or any(map(has_loop, codes))


def only_computes(operations: Operations) -> bool:
    """Return whether the steps provably have no side effects and no state."""
    return find_stateless_codes(_list_functions(operations), _open_plan_function) is not None


def can_run_ahead(operations: Operations) -> bool:
    """Return whether later steps seem to need nothing from these steps but their items.

    A step can prepare a seed, a scratch file or a connection for the later ones. Code that does so
    has a statement that exists only for its effect, or it pauses in a generator.
    """
    if only_computes(operations):
        return True
    functions = _list_functions(operations)
    _, named = list_user_code(functions)
    classes = (value if isinstance(value, type) else type(value) for value in (*functions, *named))
    functions += tuple(method for kind in classes for method in _iter_methods(kind))
    # The value of a memoized function belongs to its process, like that of ``per_worker``.
    if any(isinstance(value, _MEMOIZED) for value in named):
        return False
    codes = (part for code in list_user_code(functions)[0] for part in inner_code(code))
    return not (keeps_state(functions) or any(map(_shows_effect, codes)))


def _iter_methods(kind: type) -> Iterator[FunctionType]:
    for base in kind.__mro__:
        for name, member in vars(base).items():
            function = member.__func__ if type(member) in (classmethod, staticmethod) else member
            # The versions that dataclasses generate have harmless effects.
            if type(function) is FunctionType and name not in ("__repr__", "__annotate_func__"):
                yield function


def _shows_effect(code: CodeType) -> bool:
    pauses = code.co_flags & inspect.CO_GENERATOR and code.co_name != "<genexpr>"
    assigns = code.co_name != "__init__" and assigns_into_object(code)
    calls = iter_discarded_calls(code)
    are_plain = (
        name in _PLAIN_CALLS or (is_own and name in _PLAIN_METHODS) for name, is_own in calls
    )
    # Such code can give each worker its own scratch file.
    names_process = "getpid" in code.co_names
    return bool(pauses or assigns or names_process or not all(are_plain))


def _list_harmless_codes(operations: Operations) -> list[CodeType] | None:
    functions = _list_functions(operations)
    # Users cannot put rebalance() inside map_groups to mark a slow function in plain Python.
    if any(issubclass(type(function), OnGroups) for function in functions):
        return None
    reachable = HarmlessValues(_open_plan_function, None).find_reachable(functions)
    return None if reachable is None else reachable.codes


def _list_functions(operations: Operations) -> tuple[Any, ...]:
    return tuple(one.function for one in operations if isinstance(one, FUNCTIONS))


def _open_plan_function(value: Any) -> tuple[object, ...] | None:
    if value is plan.drop_contents:
        return ()
    return astuple(value) if issubclass(type(value), plan.PlanFunction) else None
