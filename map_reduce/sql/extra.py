"""Checks that the optional dependency SQLAlchemy is installed."""

from __future__ import annotations

from map_reduce.errors import ConfigError


def require_sqlalchemy(purpose: str) -> None:
    """Raise ConfigError unless SQLAlchemy 2 or newer can be imported."""
    hint = f"{purpose} needs SQLAlchemy 2. To fix this, run pip install 'sqlalchemy>=2'"
    try:
        import sqlalchemy
    except ImportError as error:
        raise ConfigError(f"{hint} ({error})") from error
    if sqlalchemy.__version__.startswith("1."):
        raise ConfigError(f"{hint} (version {sqlalchemy.__version__} is installed)")
