"""Marks cached work with its epoch, and recognizes the work of earlier epochs.

*Work* is everything in the cache except paid results and notes
(``docs/decisions/0081-cached-work-has-an-epoch.md``). Its epoch can be read from an entry's key or
name, so a store finds outdated entries without opening them.
"""

from __future__ import annotations

import re

WORK_EPOCH = 1
"""The version of all cached work. Releases up to 0.11.0 have the epoch 0.

Increment it in a release that corrects a result, or that changes the keys of a stable plan. No
earlier work is then reused, and users are asked before costly work is repeated.
"""

_KEY_MARK = "0c0c0c"

_WORK_NAME = re.compile(
    r"\d+-(\d+|end)\.\d+(\..*)?|manifest|sample|(bad-)?\d{1,9}|(used|reused|files)-[0-9a-f]+"
)
"""The names of map outputs, of the parts of stages, and of use records.

An entry with an unknown name is never outdated, because it could hold paid results.
"""

_AUTOMATIC_NAME = re.compile(r"a[0-9a-f.]+\.i(\d*)")

AUTOMATIC_MARK = f".i{WORK_EPOCH}"
"""Ends the name of a file of automatic results, whose key it shares with paid results."""


def to_work_key(digest: str) -> str:
    """Return a cache key that starts with the epoch, and continues with 96 bits of ``digest``."""
    return f"{_KEY_MARK}{WORK_EPOCH:02x}{digest[:24]}"


def is_outdated(key: str, name: str) -> bool:
    """Return whether a cache entry holds the work of an earlier epoch."""
    if automatic := _AUTOMATIC_NAME.fullmatch(name):
        return int(automatic[1] or 0) < WORK_EPOCH
    return is_earlier_key(key) and _WORK_NAME.fullmatch(name) is not None


def is_earlier_key(key: str) -> bool:
    """Return whether a key has an earlier epoch, or none, like the keys of paid results."""
    return not key.startswith(_KEY_MARK) or key[:8] < to_work_key("")
