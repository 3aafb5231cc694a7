"""Parses Windows access control lists (ACLs), which replace POSIX file modes.

ACLs are given as SDDL strings, such as ``D:(A;OICI;FA;;;SY)(A;ID;0x1301bf;;;AU)``.
"""

from __future__ import annotations

import re

_EVERYONE = frozenset(("WD", "AU", "BU", "IU", "DU", "BG", "AN"))
"""SDDL aliases for Everyone and for authenticated, local, interactive, domain and guest users."""

_READ = 0x90000001
_WRITE = 0x500C0006
_RIGHTS = {
    **dict.fromkeys(("FA", "GA"), _READ | _WRITE),
    **dict.fromkeys(("FR", "GR", "CC"), 1),
    **dict.fromkeys(("FW", "GW", "DC", "LC", "WD", "WO"), 2),
}


def grants_to_everyone(access_list: str, *, reading: bool) -> bool:
    """Return whether an ACL lets all users write, or, if ``reading`` is true, read or write."""
    checked_rights = _READ | _WRITE if reading else _WRITE
    for rights, who in re.findall(r"\(A;\w*;(\w*);[^;]*;[^;]*;([^;)]+)", access_list):
        if rights.startswith("0x"):
            masks = [int(rights, 16)]
        else:
            masks = [_RIGHTS.get(right, 0) for right in re.findall("..", rights)]
        if who in _EVERYONE and any(mask & checked_rights for mask in masks):
            return True
    return "NO_ACCESS_CONTROL" in access_list or "D:" not in access_list
