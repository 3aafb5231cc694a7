"""Rate limit and retry policies: argument validation, delays, and when to stop retrying."""

from __future__ import annotations

import time
from email.message import Message
from email.utils import formatdate
from types import SimpleNamespace
from urllib.error import HTTPError

import pytest

from map_reduce.calls import Retry, choose_policy, parse_rate
from map_reduce.errors import ConfigError
from map_reduce.execution.calls.backoff import choose_wait_s
from map_reduce.execution.calls.outages import looks_like_outage
from map_reduce.util.retry_after import read_retry_after_s


def http_error(status, retry_after=None):
    headers = Message()
    if retry_after is not None:
        headers["retry-after"] = retry_after
    return HTTPError("/", status, "", headers, None)


@pytest.mark.parametrize(
    ("text", "per_s"),
    [("10/s", 10), ("600/min", 10), ("1800 / hours", 0.5), ("100/10s", 10), ("0.5/sec", 0.5)],
)
def test_rate_strings_are_parsed_to_calls_per_second(text, per_s):
    assert parse_rate(text) == per_s


@pytest.mark.parametrize("rate", [10, "10", "0/s", "5/0s", "5/ms", "5/week", "fast", "-1/s"])
def test_invalid_rate_is_rejected_with_examples(rate):
    with pytest.raises(ConfigError, match="600/min"):
        parse_rate(rate)


@pytest.mark.parametrize(
    "arguments", [{"attempts": 0}, {"on": int}, {"on": [OSError]}, {"backoff_s": -1}]
)
def test_invalid_retry_arguments_are_rejected(arguments):
    with pytest.raises(ConfigError, match=next(iter(arguments))):
        Retry(**arguments)


def test_only_async_functions_get_a_default_call_policy():
    async def ask(item):
        return item

    assert choose_policy(len, None, None, None) is None
    assert choose_policy(ask, None, None, None).concurrency > 1


def test_backoff_doubles_with_jitter_up_to_maximum():
    retry = Retry(attempts=2000, backoff_s=1, backoff_s_max=10)
    for failures, usual_s in ((1, 1), (2, 2), (3, 4), (1999, 10)):
        waits = {choose_wait_s(retry, failures, OSError()) for _ in range(50)}
        assert len(waits) > 5
        assert 0.75 * usual_s <= min(waits) <= max(waits) <= min(10, 1.25 * usual_s)


def test_retry_after_is_read_from_exception():
    with_response, with_attribute = OSError(), OSError()
    with_response.response = SimpleNamespace(headers={"Retry-After": "7"})
    with_attribute.retry_after = 2.5
    assert read_retry_after_s(with_response) == 7
    assert read_retry_after_s(with_attribute) == 2.5
    assert (
        500 < read_retry_after_s(http_error(429, formatdate(time.time() + 600, usegmt=True))) <= 600
    )
    assert [read_retry_after_s(http_error(429, text)) for text in ("soon", "-3", "nan")] == [0] * 3


def test_connection_and_auth_errors_count_as_outage_but_record_errors_do_not():
    assert looks_like_outage(ConnectionError(), None)
    assert looks_like_outage(http_error(401), None)
    assert not looks_like_outage(http_error(404), None)
    assert not looks_like_outage(ValueError(), None)
