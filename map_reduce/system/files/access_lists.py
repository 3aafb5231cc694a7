"""Reads the access list of a file on Windows, which takes the place of its mode.

Lists come as text in Microsoft's SDDL, such as ``D:(A;OICI;FA;;;SY)(A;ID;0x1301bf;;;AU)``.
"""

from __future__ import annotations

import re

_EVERYONE = frozenset(("WD", "AU", "BU", "IU", "DU", "BG", "AN"))
"""Everyone, and the groups of authenticated, local, interactive and domain users, and of guests."""

_READ = 0x90000001
_WRITE = 0x500C0006
_RIGHTS = {
    **dict.fromkeys(("FA", "GA"), _READ | _WRITE),
    **dict.fromkeys(("FR", "GR", "CC"), 1),
    **dict.fromkeys(("FW", "GW", "DC", "LC", "WD", "WO"), 2),
}


def grants_to_everyone(access_list: str, *, reading: bool) -> bool:
    """Whether a list lets users in general write, or with ``reading``, read or write."""
    asked = _READ | _WRITE if reading else _WRITE
    for rights, who in re.findall(r"\(A;\w*;(\w*);[^;]*;[^;]*;([^;)]+)", access_list):
        if rights.startswith("0x"):
            masks = [int(rights, 16)]
        else:
            masks = [_RIGHTS.get(right, 0) for right in re.findall("..", rights)]
        if who in _EVERYONE and any(mask & asked for mask in masks):
            return True
    return "NO_ACCESS_CONTROL" in access_list or "D:" not in access_list
