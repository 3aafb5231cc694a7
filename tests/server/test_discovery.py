"""Where a client looks for a cluster, and which files it trusts."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import msgspec
import pytest

from map_reduce.errors import ConfigError
from map_reduce.messages.identifiers import Address
from map_reduce.server.discovery import (
    ClusterFile,
    certs_in_use,
    find_cluster,
    read_cluster_file,
    remove_cluster_file,
    write_cluster_file,
)
from map_reduce.util.user_folders import cluster_file_path

CONTENT = ClusterFile("abc", ("127.0.0.1:9000", "127.0.0.1:9001"), 123)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "state" / "cluster.json"


def test_cluster_file_round_trips(path):
    write_cluster_file(CONTENT, path)
    assert read_cluster_file(path) == CONTENT
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert [entry.name for entry in path.parent.iterdir()] == ["cluster.json"]


def test_missing_cluster_file_means_no_cluster(path):
    assert read_cluster_file(path) is None
    assert find_cluster(None, {"MAP_REDUCE_CLUSTER_FILE": str(path)}) is None


def test_address_precedence_is_argument_then_environment_then_file(path):
    write_cluster_file(CONTENT, path)
    environ = {"MAP_REDUCE_CLUSTER_FILE": str(path)}
    by_file = find_cluster(None, environ)
    assert by_file is not None
    assert by_file.addresses == (Address("127.0.0.1", 9000), Address("127.0.0.1", 9001))
    assert not by_file.binding
    environ["MAP_REDUCE_ADDRESS"] = "127.0.0.1:1, [::1]:2"
    by_environment = find_cluster(None, environ)
    assert by_environment is not None
    assert by_environment.addresses == (Address("127.0.0.1", 1), Address("::1", 2))
    assert by_environment.binding
    by_argument = find_cluster("127.0.0.1:3", environ)
    assert by_argument is not None
    assert by_argument.addresses == (Address("127.0.0.1", 3),)


def test_address_listed_in_cluster_file_uses_its_certificates(path):
    write_cluster_file(msgspec.structs.replace(CONTENT, certs_folder="/certs"), path)
    environ = {"MAP_REDUCE_CLUSTER_FILE": str(path)}
    second, stranger = find_cluster("127.0.0.1:9001", environ), find_cluster("127.0.0.1:1", environ)
    assert second.addresses == (Address("127.0.0.1", 9001),)
    assert (second.certs_folder, second.binding) == (Path("/certs"), True)
    assert stranger.certs_folder is None
    assert certs_in_use(environ) == Path("/certs"), "tried if the other one requires certificates"
    assert certs_in_use({**environ, "MR_CERTS_FOLDER": "x"}) is None
    assert find_cluster("127.0.0.1:9001", {**environ, "MR_CERTS_FOLDER": "x"}).certs_folder is None


def test_cluster_file_writable_by_others_is_rejected(path):
    write_cluster_file(CONTENT, path)
    os.chmod(path, 0o622)
    with pytest.raises(ConfigError, match="another user"):
        read_cluster_file(path)


@pytest.mark.parametrize("text", ["", "{", '{"addresses": 3}', "[]"])
def test_corrupt_cluster_file_error_names_file(path, text):
    path.parent.mkdir()
    path.write_text(text)
    with pytest.raises(ConfigError, match=r"cluster\.json is damaged"):
        read_cluster_file(path)


def test_cluster_file_is_removed_only_for_matching_cluster_id(path):
    write_cluster_file(CONTENT, path)
    remove_cluster_file(path, "another")
    assert path.exists()
    remove_cluster_file(path, "abc")
    assert not path.exists()
    remove_cluster_file(path, "abc")


def test_cluster_file_of_remote_cluster_is_kept_after_stop(path):
    write_cluster_file(msgspec.structs.replace(CONTENT, pid=0), path)
    remove_cluster_file(path, "abc")
    assert path.exists()


def test_cluster_file_is_in_users_state_folder():
    environ = {"XDG_STATE_HOME": "/state"}
    assert str(cluster_file_path(environ)) == "/state/map-reduce/cluster.json"
    assert str(cluster_file_path({})).endswith(".local/state/map-reduce/cluster.json")


@pytest.mark.parametrize("text", ["", "9000", ":9000", "host:", "host:http", "h:99999", "::1:9000"])
def test_invalid_address_is_rejected(text):
    with pytest.raises(ConfigError, match="not an address"):
        find_cluster(text, {})
