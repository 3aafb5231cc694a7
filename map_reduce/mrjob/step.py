"""Defines the steps of a program."""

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
"""What a step can consist of. Methods of a program with these names form a step."""

INPUT, OUTPUT, GENERIC_ARGS = "<input>", "<output>", "<generic args>"
"""Arguments of Java steps and Spark scripts."""


class StepFailedException(MapReduceError):
    """A run has failed. The runner's errors also keep their own types.

    Args:
        step_num, last_step_num: the step, or the first and last of several, counted from 0.
        step_desc: what to call the step instead.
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
    """A step with a mapper, a combiner and a reducer, or some of these.

    Args:
        functions: any of ``mapper``, ``combiner``, ``reducer``, each with ``_init`` and ``_final``,
            or a command instead, ``_cmd``. ``_pre_filter`` is a command that filters its lines
            first. ``mapper_raw`` gets whole files. ``jobconf``: settings for this step.

    Raises:
        TypeError: there is no such argument.
        ValueError: there is no function, or two exclude one another.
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

    __hash__ = None  # type: ignore[assignment]  # like other mutable objects

    def __getitem__(self, name: str) -> Any:
        """A function or command. If the step has no such mapper, combiner or reducer, the result is
        one that returns its input."""
        if name == "jobconf":
            return self.jobconf
        if name not in FUNCTIONS:
            raise KeyError(name)
        return self._given.get(name, _DEFAULT_FUNCTIONS.get(name))

    def description(self, step_num: int = 0) -> dict[str, Any]:
        """The step as plain data: which of its roles are scripts, and which are commands."""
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
        """Whether functions of the program, and no command, read and write the lines of this role
        in step ``number``. The first step reads the input, so it always has a mapper."""
        if f"{role}_cmd" in self._given:
            return False
        if role == "mapper" and (number == 0 or self.has("combiner")):
            return True
        return self.has(role)

    def has(self, role: str) -> bool:
        """Whether the step has any function or command for this role."""
        return any(name.startswith(role) for name in self._given)


def identity_mapper(key: Any, value: Any) -> Iterator[tuple[Any, Any]]:
    """The mapper of a step without one."""
    yield key, value


def identity_reducer(key: Any, values: Any) -> Iterator[tuple[Any, Any]]:
    """The reducer of a step that only has an ``_init`` or ``_final``."""
    for value in values:
        yield key, value


_DEFAULT_FUNCTIONS: dict[str, Callable[[Any, Any], Iterator[Any]]] = {
    "mapper": identity_mapper,
    "combiner": identity_reducer,
    "reducer": identity_reducer,
}


class _ForeignStep:
    """A step that only Hadoop or Spark can run."""

    needs = ""

    def __init__(self, *arguments: Any, **details: Any) -> None:
        raise ConfigError(
            f"{type(self).__name__} needs {self.needs}, which is not available here; write the "
            "step as an MRStep, or run this program with mrjob"
        )


class JarStep(_ForeignStep):
    """A step in Java."""

    needs = "Hadoop"


class SparkStep(_ForeignStep):
    """A step on Spark."""

    needs = "Spark"


class SparkJarStep(SparkStep):
    """A step on Spark, in Java or Scala."""


class SparkScriptStep(SparkStep):
    """A script for Spark."""
