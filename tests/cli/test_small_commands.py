"""Tests that the small commands check their flags, and pass them to the code that does the work."""

import json
import logging
import os
import shlex
from unittest.mock import MagicMock, Mock

import pytest

from map_reduce.cache.store import CacheListing, JobUsage
from map_reduce.cli import cache, cluster, dashboard, entry_point, history, init_process, logs, node
from map_reduce.cli.parser import build_parser
from map_reduce.client.reporting.formatting import format_size
from map_reduce.errors import ClusterError, ConfigError, NoNodeError
from map_reduce.messages.identifiers import Address
from map_reduce.server.configs import WORKER_MEMORY_MB_MIN
from map_reduce.system.machine import NODE_MEMORY_VARIABLE
from map_reduce.util.hints import ORIGIN_VARIABLE

PARSER = build_parser()


def run(text):
    options = PARSER.parse_args(shlex.split(text))
    return options.command(options)


@pytest.fixture
def mock(monkeypatch):
    """Return a function that replaces a module's attribute with a mock, and returns the mock."""

    def replace(module, name, **details):
        monkeypatch.setattr(module, name, replacement := MagicMock(**details))
        return replacement

    return replace


def test_cache_commands_report_and_clear_only_the_named_job(mock, capsys):
    jobs = [JobUsage("one", 2, 3000, 1.0), JobUsage("two", 5, 4000, 2.0)]
    store = mock(cache, "open_folder_cache")()
    store.listing.return_value = CacheListing(jobs, 90_000, "here")
    run("cache --scripts")
    *_, last_job, summary = capsys.readouterr().out.splitlines()
    assert last_job.split()[:2] == ["two", "5"]
    assert summary == f"{format_size(7000)} of {format_size(90_000)} used in here"
    run("cache --scripts --json")
    assert json.loads(capsys.readouterr().out)["jobs"] == [job._asdict() for job in jobs]
    for name, size in ((None, 7000), ("two", 4000)):
        run(f"cache clear --scripts {name or ''}")
        store.clear.assert_called_with(name)
        assert capsys.readouterr().out == f"deleted {format_size(size)} from the cache in here\n"
    with pytest.raises(ConfigError, match="no job named"):
        run("cache clear --scripts three")
    assert store.clear.call_count == 2


def test_cache_of_a_cluster_is_used_unless_scripts_flag_is_given(mock, capsys):
    mock(cache, "open_folder_cache")().listing.return_value = CacheListing([], 1, "folder")
    connect = mock(cache, "open_cluster")
    connect().ring_cache.listing.return_value = CacheListing([], 1, "ring")
    for found, flags, place in ((None, "", "folder"), (1, "", "ring"), (1, "--scripts", "folder")):
        mock(cache, "find_cluster", return_value=found)
        run(f"cache {flags}")
        assert capsys.readouterr().out.endswith(f"used in {place}\n")
    with pytest.raises(ConfigError, match="use only one"):
        run("cache --scripts --address a.invalid:1")
    connect.side_effect = NoNodeError("down")
    with pytest.raises(NoNodeError, match="add --scripts"):
        run("cache")


@pytest.mark.posix
def test_cluster_accepts_only_ports_that_fit_all_nodes(mock):
    fork = mock(cluster, "fork_if_init_process")
    detached, foreground = mock(cluster, "run_detached"), mock(cluster, "run_in_foreground")
    run("cluster --nodes 3 --port 65533 --slots 2 --detach")
    detached.assert_called_once_with(3, 65533, 2)
    fork.assert_not_called()
    run("cluster --nodes 1 --port 0 --slots 2")
    foreground.assert_called_once_with(1, 0, 2)
    fork.assert_called_once()
    for flags in ("--nodes 0", "--nodes 3 --port 65534", "--port -1"):
        with pytest.raises(ConfigError, match="must be"):
            run(f"cluster {flags}")


@pytest.mark.posix
def test_node_flags_override_environment_which_is_then_restored(mock, monkeypatch):
    seen = {}
    serve = mock(node, "serve", side_effect=lambda *_, **__: seen.update(os.environ))
    for name, value in (("MR_SLOTS", "5"), ("MR_PORT", "7000"), ("MR_HISTORY_JOBS_MAX", "8")):
        monkeypatch.setenv(name, value)
    monkeypatch.delenv(ORIGIN_VARIABLE, raising=False)
    run(f"node --port 0 --slots 2 --join a.invalid:1 --found --memory {WORKER_MEMORY_MB_MIN}")
    (_, config, seeds), flags = serve.call_args
    assert (config.port, config.slots, config.history_jobs_max) == (0, 2, 8)
    assert (seeds, flags["found"], flags["show_output"]) == ([Address("a.invalid", 1)], True, None)
    assert seen[NODE_MEMORY_VARIABLE] == f"{os.getpid()} {WORKER_MEMORY_MB_MIN}"
    assert seen[ORIGIN_VARIABLE] == "manual"
    with pytest.raises(ConfigError, match="--memory must be at least"):
        run(f"node --memory {WORKER_MEMORY_MB_MIN - 1}")
    assert not {NODE_MEMORY_VARIABLE, ORIGIN_VARIABLE} & {*os.environ}


def test_history_and_dashboard_flags_are_passed_on(mock):
    listing = mock(history, "format_job_list")
    for flag, name in (("--json", "as_json"), ("--all", "everything"), ("--scripts", "scripts")):
        run(f"jobs {flag}")
        assert [key for key, value in listing.call_args.kwargs.items() if value] == [name]
    print_logs, serve = mock(history, "print_logs"), mock(dashboard, "serve")
    for is_given in (False, True):
        run(f"logs ab {'--follow' * is_given}")
        print_logs.assert_called_with(None, None, "ab", follow=is_given)
        run(f"dashboard {'--no-browser' * is_given}")
        assert serve.call_args.kwargs == {"browser": not is_given}


def test_show_prints_cluster_problems_only_above_a_text_report(mock, capsys):
    record = MagicMock(as_dict=dict, __str__=lambda _: "report")
    mock(history, "find_job_record", side_effect=lambda *given: given[-1](None) or record)
    for healthy, flags, expected in (
        (True, "", "report\n"),
        (False, "", "problem\n\nreport\n"),
        (False, "--json", "{}\n"),
    ):
        found = MagicMock(healthy=healthy, __str__=lambda _: "problem")
        mock(history, "check_health", return_value=found)
        run(f"show ab {flags}")
        assert capsys.readouterr().out == expected


def test_replay_fails_only_if_the_call_raises(mock, capsys):
    for name in ("find_job_record", "select_call", "load_stored_functions", "print_user_traceback"):
        mock(history, name)
    for flags, result, status, expected in (
        ("", None, 0, "the call returned None\n"),
        ("--pdb", None, 0, ""),
        ("--pdb", 0, 0, "the call returned 0\n"),
        ("", ValueError(), 1, ""),
    ):
        replay = mock(history, "replay_call", side_effect=[result])
        assert (run(f"replay ab {flags}"), capsys.readouterr().out) == (status, expected)
        assert replay.call_args.kwargs == {"pdb": bool(flags)}


def test_each_kind_of_error_has_its_exit_status(mock, capsys):
    mock(entry_point, "build_parser", return_value=PARSER)
    discard = mock(entry_point, "_discard_output")
    for error, status, message, discards in (
        (ConfigError("x"), 2, "map-reduce: x\n", 0),
        (ClusterError("x"), 1, "map-reduce: x\n", 0),
        (KeyboardInterrupt(), 130, "", 0),
        (BrokenPipeError(), 1, "", 1),
        (OSError("x"), 1, "map-reduce: x\n", 2),
    ):
        mock(entry_point, "set_up_logging", side_effect=error)
        assert entry_point.main(["jobs"]) == status
        assert (capsys.readouterr().err, discard.call_count) == (message, discards)


def test_log_level_and_format_come_from_environment(monkeypatch):
    monkeypatch.setattr(logging, "basicConfig", configure := Mock())
    record = logging.makeLogRecord({"msg": "a %s", "args": ("ä",), "created": 0, "name": "n"})
    for environ, level, start in (
        ({}, "WARNING", "19"),
        ({"MR_LOG_LEVEL": "info", "MR_LOG_FORMAT": "JSON"}, "INFO", '{"time": "1970-01-01T00:00'),
    ):
        logs.set_up_logging(environ)
        (handler,) = configure.call_args.kwargs["handlers"]
        assert configure.call_args.kwargs["level"] == level
        assert handler.format(record).startswith(start)
        assert "a ä" in handler.format(record)
    for name in ("MR_LOG_LEVEL", "MR_LOG_FORMAT"):
        with pytest.raises(ConfigError, match=name):
            logs.set_up_logging({name: "other"})


@pytest.mark.posix
def test_init_process_forwards_signals_and_exits_with_status_of_node(mock):
    system, signals = mock(init_process, "os"), mock(init_process, "signal")
    system.waitstatus_to_exitcode = os.waitstatus_to_exitcode
    system.getpid.return_value = 2
    init_process.fork_if_init_process()
    system.fork.assert_not_called()
    system.getpid.return_value, system.fork.return_value = 1, 7
    for wait_status, exit_status in ((0, 0), (3 << 8, 3), (9, 137)):
        system.kill.reset_mock()
        signals.sigwait.side_effect = [signals.SIGCHLD, signals.SIGTERM, signals.SIGCHLD]
        system.waitpid.side_effect = [(8, 256), (0, 0), (9, 256), (7, wait_status)]
        init_process.fork_if_init_process()
        system.kill.assert_called_once_with(7, signals.SIGTERM)
        system._exit.assert_called_with(exit_status)
    system.fork.return_value = 0
    init_process.fork_if_init_process()
    assert system._exit.call_count == 3
    assert signals.pthread_sigmask.call_args.args[0] is signals.SIG_SETMASK
