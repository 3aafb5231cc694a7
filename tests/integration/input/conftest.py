"""Fixtures that run these tests inline, because readers behave the same in every process."""

from shared_servers import inline_server, printed, server, worker_server  # noqa: F401  # fixtures
