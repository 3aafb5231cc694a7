from loop_fixtures import gate, server

__all__ = ["gate", "server"]
