"""Timeouts and retry delays for requests to remote stores."""

from __future__ import annotations

RESPONSE_S_MAX = 60.0
"""Timeout for the response to one request, regardless of the client library's own timeouts.

A whole-file download must make some progress within this time.
"""


LIST_S_MAX = 600.0
"""Timeout for listing all files that match a pattern."""


CONNECT_S_MAX = 30.0
"""Timeout for opening a connection."""


RETRY_DELAYS_S = (0.1, 0.4, 1.6, 6.4)
"""Delays between retries. File systems with built-in retries get only two tries."""


TRIES_S_MAX = 120.0
"""Time after which requests are no longer retried, regardless of ``Retry-After``."""
