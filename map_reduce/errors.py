"""All exceptions of the library, grouped by their cause.

    MapReduceError
    ├── UserCodeError              your map, reduce or combine
    │   ├── MapError                   raised in map; names file and record
    │   ├── ReduceError                raised in reduce; names the key
    │   ├── CombineError               raised in combine; names the key
    │   ├── BadPairError               map returned something other than (key, value) pairs
    │   ├── BadKeyError                an unusable key
    │   ├── BadRecordsError            more bad records than allowed
    │   ├── CounterError               a counter's name or amount, or too many counters
    │   ├── FunctionError              not callable, cannot be sent, or misuses origin()
    │   ├── TaskTimeoutError           a record or key took too long
    │   ├── WorkerBrokenError          raise it yourself if your process can no longer work
    │   └── WorkerDiedError            a task killed its worker process
    ├── InputError                 your input
    │   ├── InputMissingError          no such file, or the pattern matches none
    │   ├── InputUnreadableError       a directory, no permission, a broken archive
    │   │   └── CredentialsError           a store's credentials are missing, wrong or expired
    │   ├── InputChangedError          the file was written to while the job read it
    │   ├── InputEncodingError         bytes that are invalid in the given encoding
    │   └── InputTypeError             neither items, nor a mapping, nor files
    ├── OutputError                the destination or format of saved results
    ├── ConfigError                a setting, a flag or an address
    │   └── PortTakenError             the address is already in use
    ├── JobError                   the job, but not your code
    │   ├── CallLimitError             a step needs more calls than its calls_max
    │   ├── JobCancelledError
    │   ├── JobLostError               no node knows the job any more
    │   └── JobTimeoutError            the wait for results timed out; the job keeps running
    └── ClusterError               another node, or the ring
        ├── NoNodeError                no node responds at the given address
        ├── Unreachable                no response in time; the request may have been executed
        │   ├── NotListening               no process listens there; the request was not executed
        │   ├── NotTrusted                 one end could not prove that it belongs to the cluster
        │   └── Undecided                  a record may have changed; read it before you retry
        ├── Refused                    the node rejected the request, and gave a reason
        ├── ProtocolError              the node sent bytes that the protocol does not allow
        ├── BlockMissingError          no live node holds a copy of a block
        └── BlockCorruptError          bytes that do not match their digest

    MapReduceWarning               the run continues, but its result may not be what you intended

Internal code raises exactly one of these, and the client propagates it. An exception from user code
gets a class that inherits from both the library's type and the original type, so that
``except MapError`` and ``except ZeroDivisionError`` both catch it (see :func:`with_type_of`).

The functions at the end are internal helpers that build messages and exceptions. They must stay in
this module, because existing programs can import them and because pickled exceptions refer to
:func:`made`, :func:`give_attributes` and ``_again``.
"""

from __future__ import annotations

import itertools
import reprlib
import sys
from collections.abc import Iterable
from contextlib import suppress
from types import GetSetDescriptorType, MemberDescriptorType
from typing import Any, TypeVar

OF_PYTHON = 1 << 9
"""CPython's Py_TPFLAGS_HEAPTYPE flag, which distinguishes Python classes from built-in types."""

_PLAIN_DATA = (str, int, float, bool, type(None), tuple, list, dict)


class MapReduceError(Exception):
    """The base class of all exceptions that this library raises deliberately."""


class UserCodeError(MapReduceError):
    """User code failed. ``original`` is the user's exception, if the worker could send it back."""

    original: BaseException | None = None

    def _render_traceback_(self) -> list[str]:
        """Format the traceback for IPython.

        Each frame takes two lines. Frames that the message already shows are omitted.
        """
        # Imported lazily, because a script imports this module before it starts its workers.
        import copy
        import traceback

        shell = sys.modules["IPython"].get_ipython()
        # A shell that a program has created itself is not registered with IPython.
        if shell is None:
            return traceback.format_exception(self)
        # Respect a traceback mode that the user has selected with %xmode.
        if shell.InteractiveTB.mode != "Context":
            return [*shell.InteractiveTB.structured_traceback(type(self), self, self.__traceback__)]
        # Skip the first frame, which belongs to IPython.
        frames = [
            frame
            for frame in traceback.extract_tb(self.__traceback__)[1:]
            if f"line {frame.lineno}, in {frame.name}" not in str(self)
        ]
        # Use a copy, because the shell's formatter would keep the error and its frames' variables
        # alive.
        formatter = copy.copy(shell.SyntaxTB)
        return ["".join(formatter.structured_traceback(type(self), self, frames))]


class MapError(UserCodeError):
    """The map function raised an exception. The message names the input and the record."""


class ReduceError(UserCodeError):
    """The reduce function raised an exception. The message names the key."""


class CombineError(UserCodeError):
    """The combine function raised an exception. The message names the key."""


class BadPairError(UserCodeError):
    """The map function returned something that is not an iterable of (key, value) pairs."""


class BadKeyError(UserCodeError):
    """A key is unhashable, or is hashed by identity, so that equal keys would not be grouped."""


class BadRecordsError(UserCodeError):
    """More records or keys failed than ``on_bad_record`` allows. The message lists some."""


class CounterError(UserCodeError):
    """A counter's name or amount is invalid, or the job has too many counters."""


class FunctionError(UserCodeError):
    """A function is not callable, cannot be pickled, or cannot be unpickled on a node.

    ``origin()`` raises it too, if it has no answer. So does a generator that changes an item in a
    way that a later step would miss.
    """


class TaskTimeoutError(UserCodeError):
    """A record or key took longer than the job's ``timeout_s``, or MR_MAX_TASK_TIMEOUT."""


class WorkerBrokenError(UserCodeError):
    """Raise this in your function if its process can no longer work.

    For example::

        try:
            return scanner().scan(path)
        except DeviceLost as error:
            raise WorkerBrokenError("the scanner is gone") from error

    The worker is replaced, and the record runs once more in the new worker, with new ``per_worker``
    values. If it raises this error there too, it fails as with any other error.
    """

    # Set once the record has had its call in a new worker.
    _is_final = False


class WorkerDiedError(UserCodeError):
    """A task killed its worker on every attempt (``os._exit``, a crash, or out of memory)."""


class InputError(MapReduceError):
    """The input cannot be read."""

    _is_unskippable = False


class InputMissingError(InputError):
    """The file does not exist, or no file matches the pattern."""


class InputUnreadableError(InputError):
    """The path is a directory, the file has no read permission, or the archive is damaged."""


class CredentialsError(InputUnreadableError):
    """The credentials for a remote store are missing, wrong or expired.

    This error fails the run even if unreadable files are otherwise skipped.
    """


class InputChangedError(InputError):
    """An input changed while it was needed, such as a file, or the list of a loop."""


class InputEncodingError(InputError):
    """The input has bytes that are invalid in its encoding.

    The message names the file, the position, and the argument to pass.
    """


class InputTypeError(InputError):
    """The input is not an iterable, a mapping or a description of files."""


class OutputError(MapReduceError):
    """Results cannot be saved to the destination, or cannot be written in the chosen format."""


class ConfigError(MapReduceError):
    """A setting, flag or address is invalid. The message names it and the allowed values."""


class PortTakenError(ConfigError):
    """The address to listen on is in use."""


class JobError(MapReduceError):
    """A job finished without results, for a reason other than an error in user code."""


class CallLimitError(JobError):
    """A step needs more calls than ``calls_max`` allows.

    With the cache, the next run continues where this one stopped.
    """


class JobCancelledError(JobError):
    """The job was cancelled."""


class JobLostError(JobError):
    """The job is no longer known to any node."""


class JobTimeoutError(JobError):
    """The wait for a job timed out. The job keeps running."""


class ClusterError(MapReduceError):
    """Another node, or the ring as a whole, has a problem."""


class NoNodeError(ClusterError):
    """No node responds at the given address."""

    untrusted = False
    """Whether a node is running at the address, but its credentials or version do not match ours.
    """

    other_protocol = 0
    """The node's protocol version if it differs from ours, otherwise 0."""

    ssh_problems = ""
    """The reason why no SSH tunnel to the nodes could be opened, if that was attempted."""


class Unreachable(ClusterError):
    """A node did not respond in time. The request may or may not have been executed."""

    connected = False
    """Whether the node accepted the connection, which means that it is up but busy or frozen."""

    is_overdue = False
    """Whether the connection was still open when the request timed out."""

    other_protocol = 0
    """The protocol version that the node reported if it differs from ours, otherwise 0."""


class NotListening(Unreachable):
    """Nothing is listening at the node's address, so the request was not executed."""


class NotTrusted(Unreachable):
    """One end of the connection could not prove to the other that it belongs to the cluster.

    No request was sent. The message says which credentials are wrong, and what to do.
    """


class Undecided(Unreachable):
    """An update was sent to a DHT record's replicas, but it is unknown whether it takes effect."""


class Refused(ClusterError):
    """The node rejected the request."""


class ProtocolError(ClusterError):
    """The node sent bytes or a reply that the protocol does not allow."""


class BlockMissingError(ClusterError):
    """No reachable node holds a copy of the block."""


class BlockCorruptError(ClusterError):
    """A block's bytes do not match its digest."""


class MapReduceWarning(UserWarning):
    """Warns of skipped data or a likely mistake. The message says what to change."""


def is_missing_package(error: InputError) -> bool:
    """Return whether the input is unreadable only because a package is not installed."""
    return isinstance(error.__cause__ or error.__context__, ImportError)


def ambiguous_input(message: str) -> InputUnreadableError:
    """Return the error for a file that has two readings. ``on_bad_record`` cannot skip it."""
    error = InputUnreadableError(message)
    error._is_unskippable = True
    return error


def blames_no_file(error: InputError) -> bool:
    """Return whether the error is caused by something other than a damaged or missing file.

    Such an error fails the run even if unreadable files are otherwise skipped.
    """
    return error._is_unskippable or isinstance(error, CredentialsError) or is_missing_package(error)


def shortened(text: str, length_max: int = 60) -> str:
    """Truncate ``text`` to at most ``length_max`` characters, for quoting in a message."""
    return text if len(text) <= length_max else text[: length_max - 1] + "…"


def with_article(name: str) -> str:
    """Prefix a type name with "a" or "an", as in "an int" and "a UUID"."""
    return f"{'an' if name.lower().startswith((*'aeio', 'nd')) else 'a'} {name}"


def did_you_mean(given: str, known: Iterable[str]) -> str:
    """Return `` (did you mean 'sum'?)`` if one of the ``known`` words is similar, else ""."""
    # Imported lazily, because it is needed only after a typo.
    import difflib

    by_letters = {word.casefold(): word for word in known}
    matches = difflib.get_close_matches(given.casefold(), by_letters, 1)
    return f" (did you mean {by_letters[matches[0]]!r}?)" if matches else ""


def shown(value: Any, length_max: int = 60, *, calls_repr: bool = True) -> str:
    """Return a truncated repr of a value, for use in messages.

    This is fast for large values, and safe if ``__repr__`` raises. If ``calls_repr`` is false,
    objects other than plain data and paths are shown only by their type.
    """
    if type(value) in (str, bytes):
        return repr(value[:length_max]) + ("…" if len(value) > length_max else "")
    try:
        return shortened(_Repr(length_max, calls_repr).repr(value), length_max)
    except Exception:  # noqa: BLE001  even the repr of an int fails if it has too many digits
        return f"<a value of type {type(value).__qualname__}>"


class _Repr(reprlib.Repr):
    """A ``reprlib.Repr`` that reads only as many items of a container as it displays."""

    def __init__(self, length_max: int, calls_repr: bool) -> None:
        super().__init__()
        self._calls_repr = calls_repr
        self.maxlist = self.maxtuple = self.maxset = self.maxfrozenset = self.maxdict = 10
        self.maxstring = self.maxother = self.maxlong = length_max
        # Each value takes at least one character, so at most this many values need to be read.
        self._left = length_max

    def repr1(self, x: Any, level: int) -> str:
        self._left -= 1
        if self._left < 0:
            return "…"
        kind = type(x)
        if not (self._calls_repr or kind in _PLAIN_DATA or kind.__module__.startswith("pathlib")):
            return f"<{kind.__name__}>"
        # List subclasses named "...Values" read their items from disk, so avoid their full repr.
        if isinstance(x, list) and type(x).__name__.endswith("Values"):
            return self.repr_list(x, level)
        return super().repr1(x, level)

    def repr_dict(self, x: dict[Any, Any], level: int) -> str:
        # Pass only the first items, because the base class would sort all of them.
        head = dict(itertools.islice(x.items(), self.maxdict + 1))
        return super().repr_dict(head, level)

    def repr_set(self, x: set[Any], level: int) -> str:
        return super().repr_set(set(itertools.islice(x, self.maxset + 1)), level)

    def repr_frozenset(self, x: frozenset[Any], level: int) -> str:
        return super().repr_frozenset(frozenset(itertools.islice(x, self.maxfrozenset + 1)), level)


Culprit = TypeVar("Culprit", bound=MapReduceError)


def with_type_of(kind: type[Culprit], message: str, original: BaseException | None) -> Culprit:
    """Create an error of class ``kind`` that is also an instance of the user's exception type.

    The error also has the attributes of ``original``, so that
    ``except CalledProcessError as error: error.returncode`` works.

    If Python does not allow a class to inherit from both types, the nearest compatible base class
    of ``original`` is used. If there is none, the result is a plain ``kind``. The user's exception
    is stored as ``original`` and as ``__cause__``.
    """
    if original is None:
        return kind(message)
    error = _with_both_types(kind, message, original) or kind(message)
    for name in ("original", "__cause__"):
        # Unlike setattr(), this also works if the exception is a frozen dataclass.
        object.__setattr__(error, name, original)
    return error


def without_stop_iteration(error: UserCodeError) -> UserCodeError:
    """Return a copy of the error that does not inherit from StopIteration.

    Python converts a StopIteration to a RuntimeError when it leaves a generator or a coroutine.
    """
    plain: UserCodeError = type(error).__mro__[1](str(error))
    plain.original = error.original
    return plain


# A caught error can be the item of a cached call. The names and the code of this function's inner
# functions are then part of the cache key, so they must not change.
def _with_both_types(kind: type[Culprit], message: str, original: BaseException) -> Culprit | None:
    def text(self: BaseException) -> str:
        return message

    def reduced(self: BaseException) -> tuple[Any, ...]:
        return _again, (kind, message, type(original), original.args, attributes_of(original))

    members = {"__module__": kind.__module__, "__str__": text, "__reduce__": reduced}
    # Python displays a SyntaxError's ``msg`` and notes instead of its str(). Add the line of the
    # message that names the step and the item as a note.
    if isinstance(original, SyntaxError):
        members["__notes__"] = message.splitlines()[1:2]
    for user_type in type(original).__mro__:
        if issubclass(kind, user_type):
            return None
        try:
            both: Any = type(
                kind.__name__, (kind, user_type), members | _forwarding_properties(user_type)
            )
            error: Culprit = made(both, original.args)
        except Exception:  # noqa: BLE001, S112  a user's class can raise anything when subclassed
            continue
        vars(error).update(getattr(original, "__dict__", {}))
        return error
    return None


def _again(
    kind: type[Culprit],
    message: str,
    user_type: type[BaseException],
    arguments: tuple[Any, ...],
    attributes: dict[str, Any],
) -> Culprit:
    """Recreate an exception from :func:`with_type_of` during unpickling."""
    original = made(user_type, arguments)
    give_attributes(original, attributes)
    return with_type_of(kind, message, original)


def _forwarding_properties(kind: type) -> dict[str, property]:
    """Return properties that forward slot attributes, such as ``errno``, to the original error.

    These attributes are not in ``__dict__``, so copying that would miss them.
    """

    def field(name: str) -> property:
        # The setter is needed because IPython assigns to ``filename``.
        return property(
            lambda self: getattr(self.original, name),
            lambda self, value: setattr(self.original, name, value),
        )

    return {name: field(name) for name in slots_of(kind)}


def slots_of(kind: type) -> list[str]:
    """Return the names of an exception class's attributes that are stored outside ``__dict__``."""
    fields = (MemberDescriptorType, GetSetDescriptorType)
    return [
        name
        for base in kind.__mro__
        if base not in (BaseException, object)
        for name, value in vars(base).items()
        if isinstance(value, fields) and not name.startswith("__")
    ]


def made(kind: Any, arguments: tuple[Any, ...]) -> Any:
    """Create an exception with the given ``args`` without calling the class's ``__init__``.

    A user's ``__init__`` can require different arguments from those in ``args``.
    """
    base = kind
    # Find the built-in base class that allocates the instances.
    while base.__flags__ & OF_PYTHON:
        base = base.__base__
    error = base.__new__(kind, *arguments)
    object.__setattr__(error, "args", arguments)
    return error


def attributes_of(error: BaseException) -> dict[str, Any]:
    """Return a dict of all the exception's attributes except ``args``."""
    attributes = dict(vars(error))
    for name in slots_of(type(error)):
        if hasattr(error, name):
            attributes[name] = getattr(error, name)
    return attributes


def give_attributes(error: BaseException, attributes: dict[str, Any]) -> None:
    """Set the attributes of an exception that was created by :func:`made`."""
    for name, value in attributes.items():
        # Skip unchanged attributes, because an OSError would display "None" as its file name once
        # that attribute is assigned. Avoid getattr(), because a custom __getattr__ may need
        # attributes that are not set yet.
        with suppress(AttributeError):
            if object.__getattribute__(error, name) is value:
                continue
        # Read-only attributes were already set from the arguments. Unlike setattr(), this also
        # works for a frozen dataclass.
        with suppress(AttributeError, TypeError):
            object.__setattr__(error, name, value)
