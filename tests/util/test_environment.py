"""Tests the detection of environment variables that hold secrets."""

from __future__ import annotations

import pytest

from map_reduce.util.environment import looks_secret


@pytest.mark.parametrize(
    ("name", "secret"),
    [
        *[("DB_PASSWORD", True), ("db_passwd", True), ("PASSPHRASE", True), ("AUTHTOKEN", True)],
        *[("AWS_SECRET_ACCESS_KEY", True), ("API_KEYS", True), ("PRIVATEKEY", True)],
        *[("MY_CREDENTIALS", True), ("SESSION_COOKIE", True), ("KUBECONFIG", True)],
        *[("TOKENIZERS_PARALLELISM", False), ("KEYBOARD", False), ("PATH", False)],
    ],
)
def test_secret_variables_are_recognised_by_name(name: str, secret: bool) -> None:
    assert looks_secret(name) is secret
