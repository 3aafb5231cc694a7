"""Finds and seeds the random generators that a function can reach, and detects explicit seeds.

In this module, a *generator* is a ``random.Random``, or a NumPy ``Generator``, ``RandomState`` or
bit generator. The *global* generators are the instances behind the module-level functions of
``random`` and ``numpy.random``.
"""

from __future__ import annotations

import functools
import gc
import importlib
import os
import pickle
import random
import sys
import traceback
import types
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Any

from map_reduce.analysis.bytecode import global_names, inner_code
from map_reduce.pickling.introspection import owning_module
from map_reduce.pickling.ownership import MAIN_NAMES, is_user_class, is_user_module
from map_reduce.pickling.process_state import PROCESS
from map_reduce.util.environment import PACKAGE_FOLDER
from map_reduce.util.job_local import is_in_script

_CONTAINERS = frozenset((list, tuple, dict, set))

_RUNNING_CODE = (types.FrameType, types.GeneratorType, types.CoroutineType, types.TracebackType)

_WORDS, _OFFSET, _MASK = 624, 397, 0xFFFFFFFF
"""Parameters of the Mersenne Twister, the algorithm that ``random`` uses."""

_SEED_WORDS_MAX = 38
"""Number of 32-bit words of a seed that are recovered in each round. Strings have 16 extra words.

Recovering all of them makes the search 2.5 times as slow, so only the first two rounds do that.
"""

_TWISTS_MAX = 400
"""Maximum number of Mersenne Twister rounds (312 floats each) to undo when detecting a seed."""

_seed_check_cache: dict[tuple[int, ...], tuple[int, ...]] = {}
"""The result of :func:`_find_first_words` for the most recently examined generator state.

The next check can stop undoing draws as soon as it reaches that state.
"""


def list_global_generators() -> dict[str, Any]:
    """Return the global generators of ``random`` and, if imported, NumPy, by module name."""
    found = {"random": vars(random)["_inst"]}
    if "numpy.random" in sys.modules:
        found["numpy.random"] = sys.modules["numpy.random"].mtrand._rand
    return found


def _list_types() -> tuple[type, ...]:
    if (module := sys.modules.get("numpy.random")) is None:
        return (random.Random,)
    return random.Random, module.Generator, module.RandomState, module.BitGenerator


def find_generators(root: Any) -> list[Any]:
    """Return the random generators reachable from an object, in the same order in every process.

    The search follows the user's code, and data of any type.
    """
    shared = [*map(id, list_global_generators().values())]
    return [value for value in _walk(root) if _is_generator(value) and id(value) not in shared]


def find_streams(root: Any) -> set[int]:
    """Return the ids of the generators that a container holds among many, as one for each item.

    Their seeds are often hashes or long strings, which look like seeds from the operating system.
    """
    containers = (value for value in _walk(root) if type(value) in _CONTAINERS)
    groups = ([*filter(_is_generator, gc.get_referents(one))] for one in containers)
    streams = [generator for group in groups if len(group) > 2 for generator in group]
    return {id(part) for one in streams for part in (one, getattr(one, "_bit_generator", one))}


def is_used_by(function: Any) -> bool:
    """Return whether the user's own code in a function refers to any random generator."""
    for value in _walk(function):
        if _is_generator(value):
            return True
        is_own = type(value) is types.FunctionType and _is_user_function(value)
        if is_own and any("random" in code.co_names for code in inner_code(value.__code__)):
            return True
    return False


def _is_generator(value: Any) -> bool:
    # The types are listed each time, because the search can import a module that imports NumPy.
    kind = type(value)
    return issubclass(kind, _list_types()) and not issubclass(kind, random.SystemRandom)


def _walk(root: Any) -> Iterator[Any]:
    """Yield the objects reachable from ``root`` that can be or contain a random generator."""
    seen: dict[int, Any] = {}
    todo = [root]
    while todo:
        if id(value := todo.pop()) in seen:
            continue
        seen[id(value)] = value
        yield value
        if not issubclass(type(value), _list_types()):
            todo += reversed([*filter(_can_contain_generators, _list_parts(value))])


def _can_contain_generators(value: Any) -> bool:
    """Return whether a value could refer to a random generator.

    This rules out numbers, strings and flat rows of them, which make up most of a large table.
    """
    if type(value) in _CONTAINERS:
        return any(map(gc.is_tracked, gc.get_referents(value)))
    return gc.is_tracked(value)


def _list_parts(value: Any) -> Iterable[Any]:
    kind: Any = type(value)
    if kind is types.FunctionType:
        own = value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value)
        return *own, *_list_used_globals(value)
    if issubclass(kind, types.ModuleType):
        is_searched = is_user_module(value) and value.__name__ not in MAIN_NAMES
        names = sorted(vars(value)) if is_searched else ()
        return [vars(value)[name] for name in names if not name.startswith("__")]
    if issubclass(kind, type):
        members = sorted(vars(value).items()) if is_user_class(value) else None
        return () if members is None else (*(member for _, member in members), *value.__bases__)
    if issubclass(kind, _RUNNING_CODE):
        return ()
    # List __dict__ first. The garbage collector reports attributes in the order in which the class
    # first saw them, which can differ between processes.
    attributes = object.__getattribute__(value, "__dict__") if _has_dict(kind) else None
    return attributes, *gc.get_referents(value)


@functools.lru_cache(maxsize=1024)
def _has_dict(kind: Any) -> bool:
    descriptors = (vars(base)["__dict__"] for base in kind.__mro__ if "__dict__" in vars(base))
    return type(next(descriptors, None)) is types.GetSetDescriptorType


def _is_user_function(function: types.FunctionType) -> bool:
    owner = owning_module(function.__globals__)
    return owner is None or is_user_module(owner)


def _list_used_globals(function: types.FunctionType) -> list[Any]:
    """Return the globals that a user function refers to, and the user modules it might import."""
    code = function.__code__
    namespace = function.__globals__
    if not _is_user_function(function):
        return []
    used = [namespace[name] for name in global_names(code) if name in namespace]
    for name in code.co_names:
        for module in (name, f"{namespace.get('__package__')}.{name}"):
            if name not in namespace and _is_job_module(module):
                used.append(_import_if_possible(module))
    return used


def _is_job_module(module: str) -> bool:
    if is_in_script() and module not in MAIN_NAMES:
        return is_user_module(sys.modules.get(module))
    return module in PROCESS.files


@functools.cache
def _import_if_possible(name: str) -> types.ModuleType | None:
    try:
        return importlib.import_module(name)
    except Exception:  # noqa: BLE001  the function raises this itself if it needs the module
        return None


def set_seed(generator: Any, seed: int) -> None:
    """Reseed a random generator in place with a 128-bit seed."""
    if isinstance(generator, random.Random):
        generator.seed(seed)
    elif hasattr(generator, "manual_seed"):
        generator.manual_seed(seed % (1 << 64))
    elif not hasattr(generator, "get_state"):
        # Calling __init__ also resets the seed sequence that ``spawn`` uses.
        getattr(generator, "bit_generator", generator).__init__(seed)
    elif (kind := type(generator._bit_generator)).__name__ == "MT19937":
        generator.seed([seed >> shift & _MASK for shift in (0, 32, 64, 96)])
    else:
        generator.__init__(kind(seed))


def get_state(generator: Any) -> bytes:
    """Serialize a random generator's state for :func:`set_state`. Every draw changes the result."""
    if isinstance(generator, random.Random):
        return pickle.dumps(generator.getstate())
    if hasattr(generator, "get_state"):
        return pickle.dumps(generator.get_state(legacy=False))
    return pickle.dumps(getattr(generator, "bit_generator", generator).__getstate__())


def set_state(generator: Any, state: bytes) -> None:
    """Restore a random generator's state from the result of :func:`get_state`."""
    if isinstance(generator, random.Random):
        generator.setstate(pickle.loads(state))
    elif hasattr(generator, "get_state"):
        generator.set_state(pickle.loads(state))
    else:
        getattr(generator, "bit_generator", generator).__setstate__(pickle.loads(state))


def is_seeded(generator: Any) -> bool:
    """Return whether a random generator was seeded explicitly, or False if that is unknown."""
    if id(generator) in PROCESS.kept_generators:
        return True
    if isinstance(generator, random.Random):
        return bool(_find_first_words(generator))
    bits = getattr(generator, "_bit_generator", generator)
    if not hasattr(bits, "_seed_seq"):
        return False
    # After a call to ``seed(…)``, the generator has no seed sequence.
    entropy = getattr(bits._seed_seq, "entropy", None)
    # NumPy takes 128 bits from the operating system, and recommends explicit seeds of that length.
    is_long = isinstance(entropy, int) and 64 < entropy.bit_length() <= 128
    return not is_long or any(value is entropy for value in _iter_program_values())


def has_fixed_seed(generator: Any) -> bool:
    """Like :func:`is_seeded`, for a global generator. NumPy's ``seed()`` does not count."""
    return id(generator) in PROCESS.kept_generators or bool(_find_first_words(generator))


def has_seed_among(generator: Any, values: Sequence[Any]) -> bool:
    """Return whether a random generator was seeded with one of these numbers or strings."""
    numbers = {value for value in values if type(value) is int}
    sequence = getattr(getattr(generator, "_bit_generator", None), "_seed_seq", None)
    if sequence is not None:
        return (
            type(sequence.entropy) is int and sequence.entropy in numbers and not sequence.spawn_key
        )
    if not (words := _find_first_words(generator)):
        return False
    if not isinstance(generator, random.Random):
        return any(_mix_word(seed, 1812433253) + 1 & _MASK == words[0] for seed in numbers)
    seeds: set[Any] = {value for value in values if type(value) in (int, float, bytes)}
    seeds |= {value.encode(errors="replace") for value in values if type(value) is str}
    return any(random.Random(seed).getstate()[1][1:4] == words for seed in seeds)


def identify_seed(generator: Any) -> str:
    """Return a text that is equal for generators with the same explicit seed, or "" if unknown."""
    sequence = getattr(getattr(generator, "_bit_generator", generator), "_seed_seq", None)
    if sequence is not None:
        return repr((sequence.entropy, sequence.spawn_key)) if hasattr(sequence, "entropy") else ""
    can_have_words = isinstance(generator, random.Random) or hasattr(generator, "get_state")
    return repr(words) if can_have_words and (words := _find_first_words(generator)) else ""


def _iter_program_values() -> Iterator[Any]:
    """Yield the literals and global variables of the user's code that is running."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if not frame.f_code.co_filename.startswith(PACKAGE_FOLDER):
            yield from frame.f_code.co_consts
            yield from [*frame.f_globals.values()]


def needs_new_seed(generator: Any) -> bool:
    """Return whether the copies of a random generator should get seeds of their own.

    NumPy's ``spawn`` and ``jumped`` make a stream for each item. Such streams are kept, because it
    is unknown whether their parent had an explicit seed.
    """
    if hasattr(generator, "manual_seed"):
        # PyTorch's default seed and its random seeds are longer than the usual explicit ones.
        return bool(generator.initial_seed() >> 32)
    if is_seeded(generator):
        return False
    if isinstance(generator, random.Random):
        return True
    bits = getattr(generator, "_bit_generator", generator)
    sequence = getattr(bits, "_seed_seq", None)
    return sequence is not None and not sequence.spawn_key and _follows_seed_sequence(bits)


def _follows_seed_sequence(bits: Any) -> bool:
    """Return whether a bit generator's state comes from its own seed sequence.

    It does not after ``jumped``, or after a saved state was assigned.
    """
    fresh = type(bits)(bits._seed_seq)
    state = bits.state["state"]
    if "inc" in state:
        return bool(state["inc"] == fresh.state["state"]["inc"])
    if "key" not in state:
        return True
    # Philox never changes its key, and a Mersenne Twister changes it once in each round.
    for _ in range(_TWISTS_MAX):
        if (state["key"] == fresh.state["state"]["key"]).all():
            return True
        fresh.random_raw(_WORDS, output=False)
    return False


def renew_seed(generator: Any) -> Any:
    """Give a copied random generator a seed from the operating system, and return the generator."""
    if hasattr(generator, "manual_seed"):
        generator.seed()
    elif isinstance(generator, random.Random):
        # A subclass can have a `seed` method with other arguments.
        random.Random.seed(generator)
    else:
        set_seed(generator, int.from_bytes(os.urandom(16), "big"))
    PROCESS.new_generators.append(generator)
    return generator


def keep_state(generator: Any) -> Any:
    """Record that every worker has a copy of a random generator, and return the generator."""
    PROCESS.kept_generators[id(generator)] = generator
    return generator


def _find_first_words(generator: Any) -> tuple[int, ...]:
    """Return words 1 to 3 of a Mersenne Twister's state after an explicit seed, or else ``()``.

    The generator does not record this. But seeding repeats the seed until it fills the state, and
    a seed from the operating system is as long as the state. So this function reverses the draws
    and the seeding, and looks for a repetition.
    """
    if isinstance(generator, random.Random):
        words = random.Random.getstate(generator)[1][:_WORDS]
    else:
        words = tuple(map(int, generator.get_state(legacy=False)["state"].get("key", ())))
    if len(words) != _WORDS:
        return ()
    state = [*words]
    first: tuple[int, ...] = ()
    for twists in range(_TWISTS_MAX):
        if (known := _seed_check_cache.get(tuple(state[1:4]))) is not None:
            first = known
            break
        length = _WORDS if twists < 2 else _SEED_WORDS_MAX
        # NumPy derives each word from the previous one if the seed is an int.
        is_from_int = state[2] == _mix_word(state[1], 1812433253) + 2 & _MASK
        if is_from_int or _has_repeated_words(_recover_seed(state, length)):
            first = tuple(state[1:4])
            break
        # Seeding sets the first word to this value, so there are no more rounds to undo.
        if state[0] == 1 << 31:
            break
        _untwist(state)
    _seed_check_cache.clear()
    _seed_check_cache[words[1:4]] = first
    return first


def _untwist(state: list[int]) -> None:
    for at in range(_WORDS - 1, -1, -1):
        high = state[at] ^ state[(at + _OFFSET) % _WORDS]
        low = state[at - 1] ^ state[(at + _OFFSET - 1) % _WORDS]
        low = (low ^ 0x9908B0DF) << 1 | 1 if low >> 31 else low << 1
        high = (high ^ 0x9908B0DF if high >> 31 else high) << 1
        state[at] = high & 1 << 31 | low & _MASK >> 1


def _recover_seed(state: Sequence[int], length: int) -> list[int]:
    """Recover the first words of the seed from a freshly seeded Mersenne Twister state.

    This reverses the algorithm's ``init_by_array`` function.
    """
    words = []
    initial = 19650218
    before = 0
    for at in range(1, length):
        initial = _mix_word(initial, 1812433253) + at & _MASK
        first_pass = (state[at] + at & _MASK) ^ _mix_word(state[at - 1], 1566083941)
        words.append(first_pass - (initial ^ _mix_word(before, 1664525)) & _MASK)
        before = first_pass
    return words[3:]


def _mix_word(word: int, factor: int) -> int:
    return (word ^ word >> 30) * factor & _MASK


def _has_repeated_words(words: list[int]) -> bool:
    return (words[0], words[1]) in pairwise(words[1:])
