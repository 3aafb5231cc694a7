"""What readers give does not depend on the process, so these tests run inline."""

from shared_servers import inline_server, printed, server, worker_server  # noqa: F401  # fixtures
