"""Defines this release's protocol version, and detects a node's version from its rejection.

Every release parses the rejection messages of all other releases, so their format must not change.
"""

from __future__ import annotations

import re

from map_reduce._version import VERSION

PROTOCOL_NUMBER = 13
"""Version of the messages, and of the pickled plans of jobs.

Nodes and clients can only work together if their versions match. An unfinished job of another
version fails, and its functions cannot be replayed.
"""

PROTOCOL = f"map-reduce/{PROTOCOL_NUMBER}"

REFUSAL = (
    f"this node speaks {PROTOCOL}, as map-reduce {VERSION} does: another version, program or proof"
)

_ANY_REFUSAL = re.compile(
    r"speaks map-reduce/(\d{1,6})(?:, as map-reduce ([\w.+!-]{1,40}) does)?", re.ASCII
)

_UNNAMED_RELEASES = {3: "0.1.0", 4: "0.2.0 or 0.3.0"}
"""Release names by protocol number, for the releases that do not report their version correctly.

0.1.0 reports no version, and both 0.2.0 and 0.3.0 report 0.2.0.dev0.
"""


def find_other_protocol(refusal: str) -> tuple[int, str] | None:
    """Parse a node's handshake rejection, and return the node's protocol number and version.

    Returns None if the rejection was not caused by a protocol mismatch.
    """
    found = _ANY_REFUSAL.search(refusal)
    if found is None or int(found[1]) == PROTOCOL_NUMBER:
        return None
    return int(found[1]), found[2] or ""


def describe_mismatch(protocol: int, version: str = "") -> str:
    """Describe a version mismatch, in a phrase that follows the words "the node runs"."""
    version = _UNNAMED_RELEASES.get(protocol, version)
    age = "an older" if protocol < PROTOCOL_NUMBER else "a newer"
    return (
        f"{age} version, {f'map-reduce {version}, ' if version else ''}which speaks "
        f"map-reduce/{protocol}; this is map-reduce {VERSION}, which speaks {PROTOCOL}, so they "
        "cannot work together"
    )
