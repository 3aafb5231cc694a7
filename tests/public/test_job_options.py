"""Tests job options, and that invalid values are rejected as early as possible."""

from __future__ import annotations

import pickle
from typing import Any

import pytest

from map_reduce import Job, Options, Skip
from map_reduce.client.jobs.task_settings import make_task_rules
from map_reduce.errors import ConfigError
from map_reduce.fingerprints.values import ValueDigester
from map_reduce.messages import TaskRules


def test_default_options_give_default_task_rules() -> None:
    assert Options().skip is None
    assert make_task_rules(Options()) == TaskRules()


ANY_OPTION = r"on_bad_record|share|timeout_s|memory_mb_max|backups|priority|result_ttl_s"


@pytest.mark.parametrize(
    ("text", "skip"),
    [
        ("fail", None),
        ("skip:0", Skip(up_to=0)),
        ("skip:12", Skip(up_to=12)),
        ("skip:1%", Skip(share=0.01)),
        ("skip:0.5%", Skip(share=0.005)),
        ("skip:100%", Skip(share=1.0)),
    ],
)
def test_on_bad_record_strings_are_parsed(text: str, skip: Skip | None) -> None:
    options = Options(on_bad_record=text)
    assert options.skip == skip
    assert str(options.on_bad_record) == text
    assert Options(on_bad_record=skip or "fail") == options


@pytest.mark.parametrize("text", ["", "skip:", "skip:-1", "skip:1.5", "skip:%", "ignore"])
def test_invalid_on_bad_record_strings_are_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match=r"on_bad_record must be 'fail', 'skip:10'"):
        Options(on_bad_record=text)


@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"up_to": 1, "share": 0.1},
        {"up_to": -1},
        {"up_to": 1.0},
        {"up_to": True},
        {"share": -0.1},
        {"share": 1.1},
        {"share": float("nan")},
        {"share": "1%"},
    ],
)
def test_invalid_skip_limits_are_rejected(arguments: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="Skip"):
        Skip(**arguments)


@pytest.mark.parametrize(
    "arguments",
    [
        {"on_bad_record": 3},
        {"on_bad_record": None},
        {"on_bad_record": "skip:101%"},
        {"timeout_s": 0},
        {"timeout_s": -1.0},
        {"timeout_s": float("nan")},
        {"timeout_s": "10"},
        {"memory_mb_max": 1},
        {"memory_mb_max": 1024.0},
        {"backups": 1},
        {"priority": 0},
        {"priority": float("nan")},
        {"result_ttl_s": 0.5},
    ],
)
def test_out_of_range_options_are_rejected(arguments: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=ANY_OPTION):
        Options(**arguments)


def test_dict_passed_as_options_is_rejected_with_hint() -> None:
    def job(options: Any) -> Job:
        return Job(lambda key, value: [], lambda key, values: None, options=options)

    assert job(Options(timeout_s=3)).options.timeout_s == 3
    with pytest.raises(ConfigError, match=r"map_reduce\.Options, .* Options\(timeout_s=3\)"):
        job({"timeout_s": 3})
    with pytest.raises(ConfigError, match=r"takes on_bad_record, timeout_s"):
        job({"timeout": 3})


def test_options_are_converted_to_task_rules() -> None:
    options = Options(on_bad_record="skip:1%", timeout_s=5, memory_mb_max=512, backups=False)
    assert make_task_rules(options) == TaskRules(True, -1, 0.01, 5.0, 512, False)
    assert make_task_rules(Options(on_bad_record="skip:7")) == TaskRules(True, 7)


def test_options_pickled_by_old_release_load_and_keep_their_digest():
    stored = b"cmap_reduce.job\nOptions\n(Vfail\nNNNF1.0\nNI00\nI00\nNNNNI0\nVwarn\nI1\nNtR."
    digest = "5feaa78d581039bbbb3e2edc32701925"  # pragma: allowlist secret
    assert pickle.loads(stored) == Options(seed=1)
    for by_time in (False, True):
        assert ValueDigester().digest(Options(seed=1, divide_by_time=by_time)).hex() == digest


def test_options_subclass_accepts_positional_arguments_from_old_pickles():
    class Settings(Options):
        verbose: bool = False

    stored = "fail", None, None, None, 1.0, None, False, False, *[None] * 4, 0, "warn", None, None
    assert Settings(*stored, True) == Settings(verbose=True)
