"""Hints about nodes match the way that the cluster was deployed."""

from __future__ import annotations

from typing import get_args

import pytest

from map_reduce.cli.ssh_setup.agent import OWNER_VARIABLE
from map_reduce.messages.splits import Storage
from map_reduce.readers.storage.store_errors import read_error
from map_reduce.util import hints


def test_install_hint_in_script_suggests_pip():
    assert hints.install("lz4") == "run pip install lz4"


def test_hints_suggest_up_command_if_it_started_the_node(monkeypatch):
    monkeypatch.setenv(OWNER_VARIABLE, "/srv/node")
    assert "list lz4 in a file for `map-reduce up --requirements FILE`" in hints.install("lz4")
    assert "pip" not in hints.install("lz4")
    assert hints.set_variable_hint("HF_TOKEN") == "run `map-reduce up --env HF_TOKEN`"


def test_hint_mentions_mr_worker_variables_only_for_secrets(monkeypatch):
    monkeypatch.setenv(hints.ORIGIN_VARIABLE, "manual")
    assert hints.set_variable_hint("MODE") == "set MODE for every node"
    assert "MR_WORKER_VARIABLES" in hints.set_variable_hint("HF_TOKEN")


@pytest.mark.parametrize(
    ("origin", "scheme", "text"),
    [
        ("up", "s3", "`map-reduce up --env AWS_ACCESS_KEY_ID --env AWS_SECRET_ACCESS_KEY`"),
        (
            "up",
            "hdfs",
            "kinit on every host of `map-reduce up`, or run `map-reduce up --env HADOOP",
        ),
        ("up", "gs", "`map-reduce up --env NAME`"),
        ("manual", "s3", "_KEY for every node, and add their names to MR_WORKER_VARIABLES"),
        ("engine", "https", "~/.netrc on every worker of the engine"),
        ("embedded", "s3", "or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY; for public data"),
    ],
)
def test_access_denied_error_explains_how_to_pass_credentials(origin, scheme, text, monkeypatch):
    monkeypatch.setenv(hints.ORIGIN_VARIABLE, origin)
    assert text in str(read_error(f"{scheme}://books/a", PermissionError(), Storage(), 1))


@pytest.mark.parametrize("origin", get_args(hints.ClusterOrigin))
def test_hints_mention_up_command_only_for_clusters_started_by_up(origin, monkeypatch):
    monkeypatch.setenv(hints.ORIGIN_VARIABLE, origin)
    texts = (
        hints.install("lz4"),
        hints.package_versions_hint(origin),
        hints.set_variable_hint("MODE"),
        hints.describe_target_machines(),
        hints.upgrade_nodes_hint(origin),
        hints.upgrade_nodes_hint(origin, at_once=True),
    )
    assert {"map-reduce up" in text for text in texts} == {origin == "up"}
