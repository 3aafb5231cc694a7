"""All exceptions of the library, grouped by their cause.

    MapReduceError
    ├── UserCodeError              your map, reduce or combine
    │   ├── MapError                   raised in map; names file and record
    │   ├── ReduceError                raised in reduce; names the key
    │   ├── CombineError               raised in combine; names the key
    │   ├── BadPairError               map gave something that is not (key, value) pairs
    │   ├── BadKeyError                an unusable key
    │   ├── BadRecordsError            more bad records than allowed
    │   ├── CounterError               a counter's name or amount, or too many counters
    │   ├── FunctionError              not callable, or cannot be sent to another process
    │   ├── TaskTimeoutError           a record or key took too long
    │   └── WorkerDiedError            a task killed its worker process
    ├── InputError                 your input
    │   ├── InputMissingError          no such file, or the pattern matches none
    │   ├── InputUnreadableError       a directory, no permission, a broken archive
    │   │   └── CredentialsError           a store's credentials are missing, wrong or expired
    │   ├── InputChangedError          the file was written to while the job read it
    │   ├── InputEncodingError         bytes that are not text in the named encoding
    │   └── InputTypeError             neither items, nor a mapping, nor files
    ├── OutputError                the place or the format for saved results
    ├── ConfigError                a setting, a flag or an address
    │   └── PortTakenError             another process listens there
    ├── JobError                   the job, but not your code
    │   ├── CallLimitError             a step needs more calls than its calls_max
    │   ├── JobCancelledError
    │   ├── JobLostError               no node knows the job any more
    │   └── JobTimeoutError            the wait for results timed out; the job keeps running
    └── ClusterError               another node, or the ring
        ├── NoNodeError                no node answers at the given address
        ├── Unreachable                no answer in time: the request may have been carried out
        │   ├── NotListening               no process listens there: it was not carried out
        │   ├── NotTrusted                 one end could not prove that it belongs to the cluster
        │   └── Undecided                  a record has perhaps changed: read it before you retry
        ├── Refused                    the node refused the request, and said why
        ├── ProtocolError              the node sent bytes that the protocol does not allow
        ├── BlockMissingError          no live node holds a copy of a block
        └── BlockCorruptError          bytes that do not match their digest

    MapReduceWarning               the run continues, but its result may not be what you intended

Internal code raises exactly one of these, and the client passes it on. An exception from user code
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
"""Py_TPFLAGS_HEAPTYPE: the flag of a class that is written in Python, not built in."""

_PLAIN_DATA = (str, int, float, bool, type(None), tuple, list, dict)


class MapReduceError(Exception):
    """The base class of all exceptions that this library raises deliberately."""


class UserCodeError(MapReduceError):
    """User code failed. ``original`` is its exception, if it could be sent back."""

    original: BaseException | None = None

    def _render_traceback_(self) -> list[str]:
        """Return the text for IPython, with two lines for each frame that the message lacks."""
        import copy  # late: a script loads this module before it starts its workers
        import traceback

        shell = sys.modules["IPython"].get_ipython()
        if shell is None:  # a shell that a program has made for itself is not registered
            return traceback.format_exception(self)
        if shell.InteractiveTB.mode != "Context":  # the user has chosen another with %xmode
            return [*shell.InteractiveTB.structured_traceback(type(self), self, self.__traceback__)]
        frames = [
            frame
            for frame in traceback.extract_tb(self.__traceback__)[1:]  # the first is IPython's
            if f"line {frame.lineno}, in {frame.name}" not in str(self)
        ]
        # The shell's own formatter would keep the error alive, with the variables of its frames.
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
    """A function is not callable, cannot be pickled, or cannot be unpickled on a node."""


class TaskTimeoutError(UserCodeError):
    """A record or key took longer than the job's ``timeout_s``, or MR_MAX_TASK_TIMEOUT."""


class WorkerDiedError(UserCodeError):
    """A task killed its worker on every attempt (``os._exit``, a crash, or out of memory)."""


class InputError(MapReduceError):
    """The input cannot be read."""


class InputMissingError(InputError):
    """The file does not exist, or no file matches the pattern."""


class InputUnreadableError(InputError):
    """The path is a directory, the file has no read permission, or the archive is damaged."""


class CredentialsError(InputUnreadableError):
    """The credentials for a store are missing, wrong or expired. No file is skipped for that."""


class InputChangedError(InputError):
    """A file's size or modification time changed after the job was submitted."""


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
    """A job ended without results, but not because of user code."""


class CallLimitError(JobError):
    """A step needs more calls than ``calls_max`` allows.

    With the cache, the next run continues where this one stopped.
    """


class JobCancelledError(JobError):
    """The job was cancelled."""


class JobLostError(JobError):
    """No node knows the job any more."""


class JobTimeoutError(JobError):
    """The wait for a job timed out. The job keeps running."""


class ClusterError(MapReduceError):
    """Another node, or the ring as a whole, has a problem."""


class NoNodeError(ClusterError):
    """No node answers at the address."""

    untrusted = False
    """Whether a node is running there, but the credentials or the versions do not match."""

    other_protocol = 0
    """The protocol number of the node at that address if it differs from ours, or else 0."""

    ssh_problems = ""
    """Why no SSH tunnel to the nodes could be opened, if that was tried."""


class Unreachable(ClusterError):
    """A node did not reply in time. The request may or may not have been carried out."""

    connected = False
    """Whether the node accepted the connection, which means that it is up but busy or frozen."""

    is_overdue = False
    """Whether the connection was still open when the request timed out."""

    other_protocol = 0
    """The node's protocol number if it reported a different one from ours, or else 0."""


class NotListening(Unreachable):
    """The connection was refused: no process listens at the address. Nothing was carried out."""


class NotTrusted(Unreachable):
    """One end of the connection could not prove to the other that it belongs to the cluster.

    No request was sent. The message says which credentials are wrong, and what to do.
    """


class Undecided(Unreachable):
    """A change was sent to a record's members, but it is unknown whether it takes effect."""


class Refused(ClusterError):
    """The node answered that it will not carry out the request."""


class ProtocolError(ClusterError):
    """The node sent bytes or a reply that the protocol does not allow."""


class BlockMissingError(ClusterError):
    """No reachable node holds a copy of the block."""


class BlockCorruptError(ClusterError):
    """A block's bytes do not match its digest."""


class MapReduceWarning(UserWarning):
    """Something was skipped, or is probably a mistake. The message says what to change."""


def is_missing_package(error: InputError) -> bool:
    """Whether input cannot be read only because a package is not installed."""
    return isinstance(error.__cause__ or error.__context__, ImportError)


def blames_no_file(error: InputError) -> bool:
    """Whether an error ends even a run that skips unreadable files."""
    return isinstance(error, CredentialsError) or is_missing_package(error)


def shortened(text: str, length_max: int = 60) -> str:
    """Return ``text``, cut to at most ``length_max`` characters, for quotes in messages."""
    return text if len(text) <= length_max else text[: length_max - 1] + "…"


def with_article(name: str) -> str:
    """Return the name of a type after "a" or "an", as in "an int" and "a UUID"."""
    return f"{'an' if name.lower().startswith((*'aeio', 'nd')) else 'a'} {name}"


def did_you_mean(given: str, known: Iterable[str]) -> str:
    """Return `` (did you mean 'sum'?)`` if one of the ``known`` words is similar, else ""."""
    import difflib  # only needed after a typing error

    by_letters = {word.casefold(): word for word in known}
    matches = difflib.get_close_matches(given.casefold(), by_letters, 1)
    return f" (did you mean {by_letters[matches[0]]!r}?)" if matches else ""


def shown(value: Any, length_max: int = 60, *, calls_repr: bool = True) -> str:
    """Return the start of a value's repr: quick for large values, and safe if ``__repr__``
    fails. Without ``calls_repr``, objects other than plain data and paths show only their type."""
    if type(value) in (str, bytes):
        return repr(value[:length_max]) + ("…" if len(value) > length_max else "")
    try:
        return shortened(_Repr(length_max, calls_repr).repr(value), length_max)
    except Exception:  # noqa: BLE001  also for an int with too many digits
        return f"<a value of type {type(value).__qualname__}>"


class _Repr(reprlib.Repr):
    """Reads only as many items of a container as it shows."""

    def __init__(self, length_max: int, calls_repr: bool) -> None:
        super().__init__()
        self._calls_repr = calls_repr
        self.maxlist = self.maxtuple = self.maxset = self.maxfrozenset = self.maxdict = 10
        self.maxstring = self.maxother = self.maxlong = length_max
        self._left = length_max  # values to read: each takes at least one character

    def repr1(self, x: Any, level: int) -> str:
        self._left -= 1
        if self._left < 0:
            return "…"
        kind = type(x)
        if not (self._calls_repr or kind in _PLAIN_DATA or kind.__module__.startswith("pathlib")):
            return f"<{kind.__name__}>"
        if isinstance(x, list) and type(x).__name__.endswith("Values"):  # read from disk
            return self.repr_list(x, level)
        return super().repr1(x, level)

    def repr_dict(self, x: dict[Any, Any], level: int) -> str:
        head = dict(itertools.islice(x.items(), self.maxdict + 1))  # without sorting all
        return super().repr_dict(head, level)

    def repr_set(self, x: set[Any], level: int) -> str:
        return super().repr_set(set(itertools.islice(x, self.maxset + 1)), level)

    def repr_frozenset(self, x: frozenset[Any], level: int) -> str:
        return super().repr_frozenset(frozenset(itertools.islice(x, self.maxfrozenset + 1)), level)


Culprit = TypeVar("Culprit", bound=UserCodeError)


def with_type_of(kind: type[Culprit], message: str, original: BaseException | None) -> Culprit:
    """Return a ``kind`` that can also be caught as the type of the user's ``original`` exception,
    and has its attributes: ``except CalledProcessError as error: error.returncode``.

    If Python does not allow a class that is both, the nearest possible base class of ``original``
    is used; if there is none, the result is a plain ``kind``. ``original`` is kept as attribute and
    as ``__cause__``.
    """
    if original is None:
        return kind(message)
    error = _with_both_types(kind, message, original) or kind(message)
    for name in ("original", "__cause__"):
        object.__setattr__(error, name, original)  # works for a frozen dataclass, too
    return error


def without_stop_iteration(error: UserCodeError) -> UserCodeError:
    """Return a plain copy of an error that is a StopIteration too. Python would turn that into a
    RuntimeError when it leaves a generator or a coroutine."""
    plain: UserCodeError = type(error).__mro__[1](str(error))
    plain.original = error.original
    return plain


def _with_both_types(kind: type[Culprit], message: str, original: BaseException) -> Culprit | None:
    def text(self: BaseException) -> str:
        return message

    def reduced(self: BaseException) -> tuple[Any, ...]:
        return _again, (kind, message, type(original), original.args, attributes_of(original))

    members = {"__module__": kind.__module__, "__str__": text, "__reduce__": reduced}
    if isinstance(original, SyntaxError):  # Python shows its ``msg`` and its notes, not its text
        members["__notes__"] = message.splitlines()[1:2]  # the step and the item
    for user_type in type(original).__mro__:
        if issubclass(kind, user_type):
            return None
        try:
            both: Any = type(
                kind.__name__, (kind, user_type), members | _forwarding_properties(user_type)
            )
            error: Culprit = made(both, original.args)
        except Exception:  # noqa: BLE001, S112  a user's class can forbid it, with any exception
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
    """Make the exception again when it is unpickled."""
    original = made(user_type, arguments)
    give_attributes(original, attributes)
    return with_type_of(kind, message, original)


def _forwarding_properties(kind: type) -> dict[str, property]:
    """Return properties for attributes that are not in the exception's ``__dict__``, such as
    ``errno``; they are those of the original."""

    def field(name: str) -> property:
        return property(
            lambda self: getattr(self.original, name),
            lambda self, value: setattr(self.original, name, value),  # IPython sets ``filename``
        )

    return {name: field(name) for name in slots_of(kind)}


def slots_of(kind: type) -> list[str]:
    """Return the names of the attributes of an exception class that are not in ``__dict__``."""
    fields = (MemberDescriptorType, GetSetDescriptorType)
    return [
        name
        for base in kind.__mro__
        if base not in (BaseException, object)
        for name, value in vars(base).items()
        if isinstance(value, fields) and not name.startswith("__")
    ]


def made(kind: Any, arguments: tuple[Any, ...]) -> Any:
    """Make an exception of this class with these ``args``, without calling the user's ``__init__``,
    which may need other arguments."""
    base = kind
    while base.__flags__ & OF_PYTHON:  # up to the built-in class that makes its objects
        base = base.__base__
    error = base.__new__(kind, *arguments)
    object.__setattr__(error, "args", arguments)
    return error


def attributes_of(error: BaseException) -> dict[str, Any]:
    """Return all attributes besides ``args``, by name."""
    attributes = dict(vars(error))
    for name in slots_of(type(error)):
        if hasattr(error, name):
            attributes[name] = getattr(error, name)
    return attributes


def give_attributes(error: BaseException, attributes: dict[str, Any]) -> None:
    """Set the attributes of an exception from :func:`made`."""
    for name, value in attributes.items():
        with suppress(AttributeError):  # not getattr: a __getattr__ can need missing attributes
            if object.__getattribute__(error, name) is value:
                continue  # OSError would show a file name that was set to None
        with suppress(AttributeError, TypeError):  # read-only: set from the arguments
            object.__setattr__(error, name, value)  # works for a frozen dataclass, too
