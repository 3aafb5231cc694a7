"""Defines ``MRStep`` and the other step classes of an mrjob program."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from map_reduce.errors import ConfigError, MapReduceError
from map_reduce.mrjob.util import cmd_line

ROLES = ("mapper", "combiner", "reducer")
FUNCTIONS = (
    *("mapper", "mapper_raw", "mapper_init", "mapper_final", "mapper_cmd", "mapper_pre_filter"),
    *("combiner", "combiner_init", "combiner_final", "combiner_cmd", "combiner_pre_filter"),
    *("reducer", "reducer_init", "reducer_final", "reducer_cmd", "reducer_pre_filter"),
)
"""Names of the functions that a step can have.

By default, the ``MRJob`` methods with these names form the program's only step.
"""

INPUT, OUTPUT, GENERIC_ARGS = "<input>", "<output>", "<generic args>"
"""Placeholders in the arguments of Java steps and Spark scripts."""


class StepFailedException(MapReduceError):
    """Raised if a step fails. Errors from the runner also keep their original types.

    Args:
        step_num, last_step_num: the zero-based index of the failed step, or of the first and last
            of several steps.
        step_desc: a description to use in the message instead of the step number.
    """

    def __init__(
        self,
        reason: str | None = None,
        step_num: int | None = None,
        num_steps: int | None = None,
        step_desc: str | None = None,
        last_step_num: int | None = None,
    ) -> None:
        super().__init__(reason)
        self.reason = reason
        self.step_num = step_num
        self.num_steps = num_steps
        self.step_desc = step_desc
        self.last_step_num = None if last_step_num == step_num else last_step_num

    def __str__(self) -> str:
        words = ["Step"]
        if self.step_num is not None:
            numbers = [str(n + 1) for n in (self.step_num, self.last_step_num) if n is not None]
            words = ["Steps" if len(numbers) > 1 else "Step", "-".join(numbers)]
            words += [f"of {self.num_steps}"] if self.num_steps else []
        headline = f"{self.step_desc or ' '.join(words)} failed"
        return f"{headline}: {self.reason}" if self.reason else headline


class MRStep:
    """One step of a program, with any combination of a mapper, a combiner and a reducer.

    Args:
        functions: any of ``mapper``, ``combiner`` and ``reducer``. Each also has ``_init`` and
            ``_final`` variants, a ``_cmd`` variant that runs a shell command instead, and a
            ``_pre_filter`` command that filters its input lines. ``mapper_raw`` receives whole
            files. ``jobconf`` holds the settings for this step.

    Raises:
        TypeError: an argument is unknown.
        ValueError: no function is given, or two are mutually exclusive.
    """

    def __init__(self, **functions: Any) -> None:
        if unknown := functions.keys() - {*FUNCTIONS, "jobconf"}:
            raise TypeError(
                f"MRStep has no argument {min(unknown)!r}; it accepts {', '.join(FUNCTIONS)}"
            )
        defined = {name: value for name, value in functions.items() if value is not None}
        self.jobconf: dict[str, Any] = dict(defined.pop("jobconf", {}))
        for name, value in defined.items():
            if name.endswith(("_cmd", "_pre_filter")) and isinstance(value, list | tuple):
                defined[name] = cmd_line(value)
        self._given = defined
        if not defined:
            raise ValueError("the step has neither a mapper nor a reducer")
        for role in ROLES:
            others = [name for name in defined if name.startswith(role)]
            for alone in (f"{role}_cmd", f"{role}_raw"):
                allowed = (
                    {alone} if alone.endswith("_cmd") else {alone, "mapper_init", "mapper_final"}
                )
                if alone in defined and not allowed.issuperset(others):
                    other = next(name for name in others if name not in allowed)
                    raise ValueError(f"a step cannot have both {alone} and {other}")

    def __repr__(self) -> str:
        defined = {**self._given, **({"jobconf": self.jobconf} if self.jobconf else {})}
        return f"MRStep({', '.join(f'{name}={value!r}' for name, value in defined.items())})"

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, MRStep):
            return NotImplemented
        return (self._given, self.jobconf) == (other._given, other.jobconf)

    # Steps are mutable, so they are unhashable.
    __hash__ = None  # type: ignore[assignment]

    def __getitem__(self, name: str) -> Any:
        """Return the step's function or command with this name.

        A missing mapper, combiner or reducer defaults to an identity function.
        """
        if name == "jobconf":
            return self.jobconf
        if name not in FUNCTIONS:
            raise KeyError(name)
        return self._given.get(name, _DEFAULT_FUNCTIONS.get(name))

    def description(self, step_num: int = 0) -> dict[str, Any]:
        """Describe the step as a dict that shows which roles are scripts and which are commands."""
        roles = [role for role in ROLES if self.has(role) or self.calls(role, step_num)]
        described: dict[str, Any] = {role: self._describe(role) for role in roles}
        if "mapper_raw" in self._given:
            described["input_manifest"] = True
        if self.jobconf:
            described["jobconf"] = self.jobconf
        return {"type": "streaming", **described}

    def _describe(self, role: str) -> dict[str, str]:
        if command := self[f"{role}_cmd"]:
            return {"type": "command", "command": command}
        pre_filter = self[f"{role}_pre_filter"]
        return {"type": "script", **({"pre_filter": pre_filter} if pre_filter else {})}

    def calls(self, role: str, number: int) -> bool:
        """Return whether step ``number`` runs Python functions, not a command, for this role.

        The first step reads the input, so it always has a mapper.
        """
        if f"{role}_cmd" in self._given:
            return False
        if role == "mapper" and (number == 0 or self.has("combiner")):
            return True
        return self.has(role)

    def has(self, role: str) -> bool:
        """Return whether the step has any function or command for this role."""
        return any(name.startswith(role) for name in self._given)


def identity_mapper(key: Any, value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the pair unchanged. This is a step's default mapper."""
    yield key, value


def identity_reducer(key: Any, values: Any) -> Iterator[tuple[Any, Any]]:
    """Yield each value unchanged with its key.

    This is the default reducer of a step that only has an ``_init`` or ``_final`` function.
    """
    for value in values:
        yield key, value


_DEFAULT_FUNCTIONS: dict[str, Callable[[Any, Any], Iterator[Any]]] = {
    "mapper": identity_mapper,
    "combiner": identity_reducer,
    "reducer": identity_reducer,
}


class _ForeignStep:
    """Base class for steps that require Hadoop or Spark. Creating one raises ConfigError."""

    needs = ""

    def __init__(self, *arguments: Any, **details: Any) -> None:
        raise ConfigError(
            f"{type(self).__name__} needs {self.needs}, which is not available here; write the "
            "step as an MRStep, or run this program with mrjob"
        )


class JarStep(_ForeignStep):
    """A step that runs a Java JAR on Hadoop. It is not supported."""

    needs = "Hadoop"


class SparkStep(_ForeignStep):
    """A step that runs a function on Spark. It is not supported."""

    needs = "Spark"


class SparkJarStep(SparkStep):
    """A step that runs a Java or Scala JAR on Spark. It is not supported."""


class SparkScriptStep(SparkStep):
    """A step that runs a script on Spark. It is not supported."""
