"""Repeating a flag that affects the result does not silently override its earlier value."""

from __future__ import annotations

import pytest

from map_reduce.cli.exit_status import EXIT_USAGE
from map_reduce.cli.parser import build_parser
from simulation.real_rings import __main__ as chaos_command

OF_RUN = (
    *("map", "reduce", "combine", "mapper", "combiner", "reducer", "encoding", "begin", "top"),
    *("separator", "header", "skip-lines", "escape", "sort-values", "output", "format", "by"),
)


@pytest.mark.parametrize(
    "command",
    [
        *(f"run a.txt --{flag} 1 --{flag}=2" for flag in OF_RUN),
        "run a.txt --input-format lines --input-f csv",
        "run a.txt --sort-values --sort-values jobs.py:age",
        "fetch 12ab --output a --output b",
        "replay 12ab --record 1 --record 2",
        "certs issue --client ann --client bob",
    ],
)
def test_repeated_flag_with_different_value_is_rejected(
    command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        build_parser().parse_args(command.split())
    assert caught.value.code == EXIT_USAGE
    assert "takes one value" in capsys.readouterr().err


def test_flag_can_be_repeated_with_same_value_or_to_override_setting() -> None:
    parser = build_parser()
    parser.parse_args(["run", "a.txt", "--map", "other"])
    command = "run a.txt --map words --map words --memory 100 --memory 200 --sort --sort"
    options = parser.parse_args(command.split())
    assert (options.map, options.memory, options.sort) == ("words", 200, True)


@pytest.mark.parametrize("flags", ["--seed 1 --seed 2", "--bootstrap --records"])
def test_chaos_command_rejects_repeated_flags(flags: str) -> None:
    with pytest.raises(SystemExit) as caught:
        chaos_command.main([*flags.split(), "--rounds", "0"])
    assert caught.value.code == EXIT_USAGE
