"""A quick slice of the simulator, and proof that its judge can fail."""

from __future__ import annotations

import subprocess
import sys

import pytest

from map_reduce.dht.ring.member import RingMember
from map_reduce.testing.virtual_cluster.plan import shrink
from simulation.__main__ import main
from simulation.ring import mutants
from simulation.ring.plan import RingRunSettings, draw_plan
from simulation.ring.run import run_plan
from simulation.verdict import Verdict

TRACES = {True: "19f229b42b70c9ae43b5dda92d9eaa38", False: "018a8f0942b347c2a2df661ba293c5bd"}
"""Of seed 7: equal on every version of Python."""

REGRESSIONS = [
    # A joiner used an answer from before a timeout.
    RingRunSettings(91, members=8, successors_max=4, faults=12, accurate=True),
    # Lookups gave a wrongly suspected member's keys to the next one.
    RingRunSettings(121, members=5, successors_max=2, faults=20),
    RingRunSettings(199, members=5, successors_max=2, faults=20),
    RingRunSettings(223, members=5, successors_max=2, faults=20),
    # The ring was ideal while a member still took its live successor for dead.
    RingRunSettings(20117, members=8),
    # Members that were dropped by mistake were remembered, asked, and not taken back.
    RingRunSettings(20163, members=12),
    # Clocks that drift: what a witness had heard long ago seemed to become younger.
    RingRunSettings(108, members=8),
    # Gossip of an earlier life was believed while the later one was just about to join.
    RingRunSettings(801128, members=12),
    # Two members and one that was still joining waited for its word on two deaths, and it for them.
    RingRunSettings(5000257, members=5, seconds=10, faults=5),
    # An earlier life was believed in again, when the later one had been forgotten.
    RingRunSettings(5004480, members=7, seconds=10, faults=5),
    RingRunSettings(5000655, members=9, seconds=10, faults=5),
    # The judge overlooked that a list on its way can bring back what its sender has replaced.
    RingRunSettings(5001407, members=7, seconds=10, faults=5, accurate=True),
    # A member that had the place of an earlier incarnation was counted as in every list.
    RingRunSettings(6, members=8, successors_max=4, faults=12, accurate=True),
    # So was, for as long as that member lived, one that a list skips to end at the earlier life.
    RingRunSettings(5043193, members=4, seconds=10, faults=5, accurate=True),
]


def run(settings: RingRunSettings, kind: type[RingMember] = RingMember) -> Verdict:
    return run_plan(settings, draw_plan(settings), kind=kind)


@pytest.mark.long
@pytest.mark.parametrize("settings", REGRESSIONS, ids=lambda s: f"seed {s.seed}")
def test_regression_seeds_pass(settings: RingRunSettings) -> None:
    assert run(settings).violation is None


@pytest.mark.long
@pytest.mark.parametrize("accurate", [True, False])
@pytest.mark.parametrize("members", [3, 6, 9])
def test_sampled_seeds_pass(members: int, accurate: bool) -> None:
    for seed in range(500, 504):
        settings = RingRunSettings(seed, members=members, seconds=40, faults=8, accurate=accurate)
        assert run(settings).violation is None, settings.flags()


@pytest.mark.parametrize("accurate", [True, False])
def test_same_seed_gives_same_trace_on_every_python_version(accurate: bool) -> None:
    settings = RingRunSettings(7, members=5, seconds=20, faults=6, accurate=accurate)
    assert run(settings).digest == run(settings).digest == TRACES[accurate]


@pytest.mark.long
def test_different_seeds_give_different_traces() -> None:
    assert len({run(RingRunSettings(seed, members=3, seconds=10)).digest for seed in range(4)}) == 4


@pytest.mark.long
def test_trace_is_independent_of_hash_seed() -> None:
    flags = [
        "--seed",
        "7",
        "--members",
        "5",
        "--seconds",
        "20",
        "--faults",
        "6",
        "--keep",
        "0,1,2,3,4,5,6,7",
    ]
    command = [sys.executable, "-m", "simulation", *flags]
    told = {
        subprocess.run(
            command, env={"PYTHONHASHSEED": seed}, check=True, capture_output=True, timeout=60
        ).stdout
        for seed in ("1", "2")
    }
    assert len(told) == 1


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        (
            mutants.UntruncatedLists,
            RingRunSettings(1, members=4, faults=0, seconds=10, accurate=True),
        ),
        (mutants.AdoptsUnasked, RingRunSettings(1, members=5, faults=0, seconds=10, accurate=True)),
        (
            mutants.DeadAfterOneFailure,
            RingRunSettings(5, members=6, faults=20, seconds=40, accurate=True),
        ),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_simulator_detects_mutants(kind: type[RingMember], settings: RingRunSettings) -> None:
    assert run(settings).violation is None
    assert run(settings, kind).violation is not None


@pytest.mark.long
def test_failure_prints_reproduction_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(
        RingMember, "_build_successor_list", mutants.UntruncatedLists._build_successor_list
    )
    flags = ["--seed", "1", "--members", "4", "--seconds", "5", "--faults", "2", "--accurate"]
    assert main(flags) == 1
    output = capsys.readouterr().out
    again = next(line for line in output.splitlines() if "smaller:" in line)
    assert main(again.split("simulation ")[1].split()) == 1


def test_shrinking_keeps_only_events_needed_for_failure() -> None:
    assert shrink(40, lambda kept: {3, 17, 31} <= set(kept)) == [3, 17, 31]
    assert shrink(5, lambda kept: True) == [4]


def test_multi_seed_run_prints_summary(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "2", "--members", "3", "--seconds", "5", "--faults", "1"]) == 0
    assert "2 runs, 0 failed" in capsys.readouterr().out


@pytest.mark.long
def test_no_new_seed_starts_after_time_limit(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "1000000", "--minutes", "0"]) == 0
    assert capsys.readouterr().out.startswith("1 runs")


@pytest.mark.parametrize(
    ("flags", "told"),
    [
        (["--seed", "-1"], "argument --seed: -1 is less than 0"),
        (["--members", "1"], "argument --members: 1 is less than 2"),
        (["--keep", "all"], "argument --keep: 'all' is no list of numbers, such as 0,3,7"),
        (
            ["--faults", "0", "--seconds", "0", "--keep", "0,99"],
            "--keep: no act 99; the plan has 8",
        ),
    ],
    ids=lambda value: value[-1] if isinstance(value, list) else "",
)
def test_invalid_flags_exit_with_usage_error(
    flags: list[str], told: str, capsys: pytest.CaptureFixture[str]
) -> None:
    try:
        status = main(flags)
    except SystemExit as end:
        status = end.code
    assert status == 2
    assert told in capsys.readouterr().err
