"""Recognises the records and tensors of other libraries, without importing these."""

from __future__ import annotations

import dataclasses
import sys
from typing import Any


def is_model(kind: type) -> bool:
    """Whether a class is a model of pydantic."""
    return hasattr(kind, "__pydantic_fields_set__")


def record_fields(value: Any) -> dict[str, Any] | None:
    """Return the fields of a dataclass, a pydantic model or a row of SQLAlchemy; otherwise None."""
    kind = type(value)
    if dataclasses.is_dataclass(kind):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(kind)}
    if is_model(kind):
        # Unlike its attributes, this has the computed fields, and lacks the excluded ones.
        dumped = value.model_dump()
        return dumped if isinstance(dumped, dict) else {"root": dumped}
    if kind.__name__ == "Row" and kind.__module__.startswith("sqlalchemy."):
        fields = dict(zip(value._fields, value, strict=False))
        return fields if len(fields) == len(value) else None  # a join can repeat a name
    return None


def tensor_to_array(value: Any) -> Any:
    """Return a tensor of PyTorch as an array of NumPy, and any other value as it is."""
    torch: Any = sys.modules.get("torch")
    if not (hasattr(torch, "Tensor") and isinstance(value, torch.Tensor)):
        return value
    # NumPy has no bfloat16. With ``force``, the tensor can have a gradient or be on a GPU.
    return (value.float() if value.dtype == torch.bfloat16 else value).numpy(force=True)
