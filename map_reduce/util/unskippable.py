"""Marks the library's errors that are raised during a record's call, but not because of it."""


class UnskippableError(Exception):
    """A base class for errors that ``on_bad_record`` must not skip, such as a lost database."""
