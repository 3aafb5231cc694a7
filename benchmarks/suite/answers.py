"""Pass the answers of contenders on in files, and compare them."""

from __future__ import annotations

import hashlib
import math
import pickle
from pathlib import Path
from typing import Any

FILE = "answer.pickle"
TOLERANCE = 1e-9


def digest_of_parts(folder: Path) -> dict[str, str]:
    """Return the answer of a job that writes files. It does not depend on their number."""
    digest = hashlib.sha256()
    for path in sorted(folder.glob("part-*")):
        digest.update(path.read_bytes())
    return {"digest of the files": digest.hexdigest()}


def save(answer: dict[Any, Any], folder: Path) -> None:
    with open(folder / FILE, "wb") as file:
        pickle.dump(answer, file)


def load(folder: Path) -> Any:
    return pickle.loads((folder / FILE).read_bytes())


def is_close(one: Any, other: Any) -> bool:
    if isinstance(one, float) and isinstance(other, float):
        return math.isclose(one, other, rel_tol=TOLERANCE)
    if isinstance(one, dict) and isinstance(other, dict) and one.keys() == other.keys():
        return all(is_close(value, other[key]) for key, value in one.items())
    return bool(one == other)


def check(answer: dict[Any, Any], expected: dict[Any, Any], *, is_exact: bool) -> None:
    """Raise a ValueError that names a difference. Unless exact, the last digits can differ."""
    if answer == expected:
        return
    if odd := answer.keys() ^ expected.keys():
        raise ValueError(f"only one of the answers has the key {odd.pop()!r}")
    for key, value in answer.items():
        if value != expected[key] and (is_exact or not is_close(value, expected[key])):
            raise ValueError(f"its result for {key!r} is {value!r:.80}, not {expected[key]!r:.80}")
