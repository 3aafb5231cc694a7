"""``NamedTuple`` for the classes of this library, which are made at each start of a script.

The one of :mod:`typing` compiles each annotation and a constructor, which takes five times as long.
Here, all classes with the same number of fields share one compiled constructor.
"""

from __future__ import annotations

from functools import cache
from types import CodeType, FunctionType

TYPE_CHECKING = False  # as in ``util/environment.py``
if TYPE_CHECKING:
    from typing import Any
    from typing import NamedTuple as NamedTuple
else:
    from collections import namedtuple
    from collections.abc import Iterable

    _FieldAt = type(namedtuple("_One", "field").field)

    class _Fields(tuple):
        """What all named tuples have."""

        __slots__ = ()

        def __repr__(self) -> str:
            told = ", ".join(map("{}={!r}".format, self._fields, self))
            return f"{type(self).__name__}({told})"

        def __getnewargs__(self) -> tuple[Any, ...]:
            return tuple(self)

        def _asdict(self) -> dict[str, Any]:
            return dict(zip(self._fields, self, strict=True))

        def _replace(self, **values: Any) -> Any:
            made = self._make(map(values.pop, self._fields, self))
            if values:
                raise ValueError(f"{type(self).__name__} has no field {', '.join(values)}")
            return made

        @classmethod
        def _make(cls, values: Iterable[Any]) -> Any:
            made = tuple.__new__(cls, values)
            if len(made) != len(cls._fields):
                raise TypeError(f"{cls.__name__} has {len(cls._fields)} fields, not {len(made)}")
            return made

    @cache
    def _constructor(count: int) -> CodeType:
        fields = "".join(f"field_{number}, " for number in range(count))
        return eval(f"lambda cls, {fields}: new(cls, ({fields}))").__code__

    class _Maker(type):
        def __new__(cls, name: str, bases: tuple[Any, ...], body: dict[str, Any]) -> type:
            annotate = body.get("__annotate_func__")  # from Python 3.14 on
            fields = tuple(annotate(1) if annotate else body.get("__annotations__", ()))
            defaults = {field: body[field] for field in fields if field in body}
            code = _constructor(len(fields)).replace(co_varnames=("cls", *fields))
            new = FunctionType(code, {"new": tuple.__new__}, "__new__", tuple(defaults.values()))
            body |= {field: _FieldAt(place, "") for place, field in enumerate(fields)}
            body |= {"__new__": new, "__slots__": (), "__match_args__": fields}
            body |= {"_fields": fields, "_field_defaults": defaults}
            return type(name, (_Fields,), body)

    NamedTuple = type.__new__(_Maker, "NamedTuple", (), {})
