"""Records the library's names that one process puts into pickles or cache keys.

``name_tracing.py`` runs this code at the start of every Python process of a test run. Tests must
not notice it, so it is not imported as a module, and it imports only modules that Python has
already loaded.

An audit hook sees the names in every pickle that is loaded. Wrappers around a few functions of the
library see the objects that it pickles or digests. Each new observation is appended to a log as
one line with these tab-separated columns: the kind, the module, the name, the attributes, and the
module that loaded the pickle.
"""

import os
import sys

# The kinds of observation.
PICKLE = "pickle"
KEY = "key"
BYTECODE = "bytecode"

LOG_VARIABLE = "MAP_REDUCE_TEST_NAME_LOG"

_FunctionType = type(lambda: None)
_MethodType = type((lambda: None).__get__(0))
_get_class_module = vars(type)["__module__"].__get__

# This module digests the bytes of the pickles that it loads.
_DIGESTS_PICKLES = "map_reduce.client.inputs.stable.stored_contents"

# This module compares fingerprints within one process, and does not store them.
_COMPARES_FINGERPRINTS = "map_reduce.execution.cache.state_guard"


def _is_called_by(module: str) -> bool:
    frame = sys._getframe(1)
    while frame is not None and frame.f_globals.get("__name__") != module:
        frame = frame.f_back
    return frame is not None


def _is_library(module: object) -> bool:
    return type(module) is str and module.startswith("map_reduce.")


def _module_of(definition: object) -> object:
    """Return the module of a function or class without running the code of a metaclass."""
    if type(definition) is _FunctionType:
        return definition.__module__
    if not issubclass(type(definition), type):
        return None
    try:
        return _get_class_module(definition)
    except AttributeError:
        return None


def _wrap(function, observe):
    """Return a function that calls ``function``, and then ``observe`` with the same arguments."""

    def wrapper(*arguments, **keywords):
        result = function(*arguments, **keywords)
        observe(*arguments, **keywords)
        return result

    # The library inspects stack frames and functions to tell the user's code from its own.
    code = wrapper.__code__.replace(co_filename=function.__code__.co_filename)
    disguised = _FunctionType(
        code, function.__globals__, function.__name__, None, wrapper.__closure__
    )
    disguised.__qualname__ = function.__qualname__
    return disguised


class Tracer:
    """Observes this process, unless it runs the code of an earlier release.

    Args:
        package: the folder of the package under test, with a trailing separator.
    """

    def __init__(self, package: str) -> None:
        self._package = package
        self._log = os.environ[LOG_VARIABLE]
        self._seen: set[tuple[str, ...]] = set()
        # Tests replace these functions to simulate failures.
        self._open = os.open
        self._write = os.write
        self._close = os.close
        self._observers = {
            "pickling.pickler": {"Pickler._reduce": self._observe_pickled},
            "fingerprints.values": {
                "ValueDigester.describe_definition": self._observe_definition,
                "ValueDigester._describe_object": self._observe_digested,
                "read_code": self._observe_code,
            },
            "fingerprints.walk": {
                "Walk.describe_definition": self._observe_definition,
                "ContentWalk.describe_definition": self._observe_definition,
                "NameWalk.describe_definition": self._observe_definition,
            },
            "client.cache.plan_fingerprints": {"_unwrap": self._observe_plan_field},
        }

    def install(self) -> None:
        modules = {
            self._package + name.replace(".", os.sep) + ".py": name for name in self._observers
        }
        pending = [name for name in self._observers if f"map_reduce.{name}" in sys.modules]

        # No event marks the end of an import, so a module is patched at the next event after it.
        # An import hook would be simpler, but the library sends import hooks to its workers.
        def audit(event, arguments):
            if pending:
                self._patch_imported(pending)
            if event == "pickle.find_class":
                self._observe_loaded(*arguments)
            elif event == "exec":
                name = modules.get(getattr(arguments[0], "co_filename", None))
                if name is not None and arguments[0].co_name == "<module>":
                    pending.append(name)

        sys.addaudithook(audit)

    def _patch_imported(self, pending: list[str]) -> None:
        for name in [*pending]:
            module = sys.modules.get(f"map_reduce.{name}")
            if module is not None and getattr(module.__spec__, "_initializing", False):
                continue
            try:
                pending.remove(name)
            except ValueError:
                # Another thread or a nested audit event has already handled this module.
                continue
            if module is None:
                continue
            for path, observe in self._observers[name].items():
                owner_name, _, attribute = path.rpartition(".")
                owner = getattr(module, owner_name) if owner_name else module
                setattr(owner, attribute, _wrap(getattr(owner, attribute), observe))

    def _record(self, kind: str, module: str, name: str, attributes=(), loader: str = "") -> None:
        row = (kind, module, name, " ".join(map(str, attributes)), loader)
        if row in self._seen or (kind != PICKLE and _is_called_by(_COMPARES_FINGERPRINTS)):
            return
        try:
            descriptor = self._open(self._log, os.O_WRONLY | os.O_APPEND)
            try:
                self._write(descriptor, ("\t".join(row) + "\n").encode())
            finally:
                self._close(descriptor)
        except OSError:
            # Some tests exhaust file descriptors or limit file sizes. The next use tries again.
            return
        self._seen.add(row)

    def _record_definition(self, kind: str, definition: object, attributes=()) -> None:
        module = _module_of(definition)
        if _is_library(module):
            self._record(kind, module, definition.__qualname__, attributes)

    def _record_object(self, kind: str, value: object) -> None:
        """Record a function, a class, a method, a partial's keywords, or an object's class."""
        cls = type(value)
        if cls is _FunctionType or issubclass(cls, type):
            self._record_definition(kind, value)
        elif cls is _MethodType:
            self._record_definition(kind, value.__func__)
        elif _is_library(module := _module_of(cls)):
            attributes = object.__getattribute__(value, "__dict__") if cls.__dictoffset__ else ()
            self._record_definition(kind, cls, attributes)
        elif module == "functools" and cls.__name__ == "partial":
            self._record_definition(kind, value.func, value.keywords)

    def _observe_loaded(self, module: str, name: str) -> None:
        if not _is_library(module):
            return
        package_file = getattr(sys.modules.get("map_reduce"), "__file__", self._package)
        if not package_file.startswith(self._package):
            return
        caller = sys._getframe(1).f_back
        loader = "" if caller is None else str(caller.f_globals.get("__name__"))
        self._record(KEY if loader == _DIGESTS_PICKLES else PICKLE, module, name, loader=loader)

    def _observe_pickled(self, pickler: object, value: object) -> None:
        self._record_object(PICKLE, value)

    def _observe_definition(self, digester: object, value: object) -> None:
        self._record_definition(KEY, value)

    def _observe_digested(self, digester: object, value: object, first_seen: object) -> None:
        # The digester replaces our conditions and events with those of the standard library.
        if _module_of(type(value)) != "map_reduce.system.signals":
            self._record_object(KEY, value)

    def _observe_code(self, code) -> None:
        if code.co_filename.startswith(self._package):
            path = code.co_filename.removeprefix(self._package).removesuffix(".py")
            module = "map_reduce." + path.replace(os.sep, ".")
            self._record(BYTECODE, module, getattr(code, "co_qualname", code.co_name))

    def _observe_plan_field(self, value: object, has_types: bool) -> None:
        """Record the classes in a field of a plan, whose ``repr`` is part of a key."""
        cls = type(value)
        if cls is tuple or cls is list:
            for member in value:
                self._observe_plan_field(member, has_types)
        elif _is_library(_module_of(cls)):
            self._record_definition(KEY, cls)
            for field in getattr(cls, "__struct_fields__", getattr(cls, "_fields", ())):
                self._observe_plan_field(getattr(value, field), has_types)
