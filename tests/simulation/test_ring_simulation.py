"""The ring simulator passes on sample seeds, and its invariant checker detects violations."""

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
"""The trace digests of seed 7, which are the same on every Python version."""

REGRESSIONS = [
    # A joining node used a stale response from before a timeout.
    RingRunSettings(91, members=8, successors_max=4, faults=12, accurate=True),
    # Lookups assigned a wrongly suspected member's keys to its successor.
    RingRunSettings(121, members=5, successors_max=2, faults=20),
    RingRunSettings(199, members=5, successors_max=2, faults=20),
    RingRunSettings(223, members=5, successors_max=2, faults=20),
    # The ring counted as converged while a member still considered its live successor dead.
    RingRunSettings(20117, members=8),
    # Wrongly dropped members were contacted again, but never readmitted.
    RingRunSettings(20163, members=12),
    # Clock drift made a witness's last contact appear more and more recent.
    RingRunSettings(108, members=8),
    # Gossip about an old incarnation was accepted just before the new incarnation joined.
    RingRunSettings(801128, members=12),
    # Two members and a joining node deadlocked, waiting for each other to confirm two deaths.
    RingRunSettings(5000257, members=5, seconds=10, faults=5),
    # An old incarnation was accepted again after the newer one had been forgotten.
    RingRunSettings(5004480, members=7, seconds=10, faults=5),
    RingRunSettings(5000655, members=9, seconds=10, faults=5),
    # The checker missed that an in-flight successor list can restore entries that were replaced.
    RingRunSettings(5001407, members=7, seconds=10, faults=5, accurate=True),
    # A restarted member was wrongly counted as present in every successor list.
    RingRunSettings(6, members=8, successors_max=4, faults=12, accurate=True),
    # The same miscount affected a member skipped by a list that ended at an old incarnation.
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
