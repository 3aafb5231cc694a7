"""Names the protocol of this version, and tells from a node's refusal which one it speaks.

All releases read each other's refusals, so their form must stay.
"""

from __future__ import annotations

import re

from map_reduce._version import VERSION

PROTOCOL_NUMBER = 9
"""It changes with the format. Nodes and clients work together only if it is equal."""

PROTOCOL = f"map-reduce/{PROTOCOL_NUMBER}"

REFUSAL = (
    f"this node speaks {PROTOCOL}, as map-reduce {VERSION} does: another version, program or proof"
)

_ANY_REFUSAL = re.compile(
    r"speaks map-reduce/(\d{1,6})(?:, as map-reduce ([\w.+!-]{1,40}) does)?", re.ASCII
)

_UNNAMED_RELEASES = {3: "0.1.0", 4: "0.2.0 or 0.3.0"}
"""By protocol. The first tells no version, and the others both call themselves 0.2.0.dev0."""


def find_other_protocol(refusal: str) -> tuple[int, str] | None:
    """Return the protocol and the version of a node that has refused the greeting; None if its
    protocol is not the reason."""
    found = _ANY_REFUSAL.search(refusal)
    if found is None or int(found[1]) == PROTOCOL_NUMBER:
        return None
    return int(found[1]), found[2] or ""


def describe_mismatch(protocol: int, version: str = "") -> str:
    """Return both versions, as the end of a sentence that begins with "the node runs"."""
    version = _UNNAMED_RELEASES.get(protocol, version)
    age = "an older" if protocol < PROTOCOL_NUMBER else "a newer"
    return (
        f"{age} version, {f'map-reduce {version}, ' if version else ''}which speaks "
        f"map-reduce/{protocol}; this is map-reduce {VERSION}, which speaks {PROTOCOL}, so they "
        "cannot work together"
    )
