"""The time limits of requests to remote stores."""

from __future__ import annotations

ANSWER_S_MAX = 60.0
"""The time limit for the answer to one request, whatever limits its library has. A file that is
fetched whole has to grow within this time."""


LIST_S_MAX = 600.0
"""The time limit for listing all files that match a pattern."""


CONNECT_S_MAX = 30.0
"""The time limit for opening a connection."""


PAUSES_S = (0.1, 0.4, 1.6, 6.4)
"""The pauses before repeated requests. File systems that repeat them themselves get two tries."""


TRIES_S_MAX = 120.0
"""After this time, requests are no longer repeated, whatever ``Retry-After`` says."""
