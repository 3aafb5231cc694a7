"""Adds hints to the TypeError for a keyword argument that a public function does not accept.

Accepting ``**keywords`` in the functions themselves would obscure their signatures.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from types import FunctionType
from typing import Any, TypeVar

_Class = TypeVar("_Class", bound=type)


def with_keyword_hints(cls: _Class) -> _Class:
    """Add keyword hints to the constructor and the public methods that a class defines."""
    for name, member in vars(cls).items():
        if isinstance(member, FunctionType) and (name == "__init__" or not name.startswith("_")):
            setattr(cls, name, _wrap(member))
    return cls


def _wrap(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def call_with_hints(*arguments: Any, **keywords: Any) -> Any:
        try:
            return method(*arguments, **keywords)
        except TypeError as error:
            # If the traceback has no further frame, the arguments did not match the signature.
            if error.__traceback__ is not None and error.__traceback__.tb_next is None:
                # Imported lazily, because it is needed only after a mistake.
                from map_reduce.util.keyword_table import explain_call

                error.args = (explain_call(method, keywords, str(error)),)
            raise

    return call_with_hints
