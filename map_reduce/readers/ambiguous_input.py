"""The error for an input that has two readings with different results."""

from map_reduce.errors import InputUnreadableError


class AmbiguousInputError(InputUnreadableError):
    """The user has to choose a reading. ``on_bad_record`` never skips this error."""

    _is_unskippable = True
