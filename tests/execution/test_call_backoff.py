"""The delay before a failed call is retried."""

import pytest

from map_reduce.calls import Retry
from map_reduce.execution.calls.backoff import choose_wait_s


class ThrottledError(Exception):
    def __init__(self, headers):
        self.headers = headers


@pytest.mark.parametrize(
    ("headers", "expected_s"),
    [
        ({"Retry-After": "30"}, 30),
        ({"Retry-After": "30", "Retry-After-Ms": "29500"}, 29.5),
        ({"Retry-After": "3600"}, 60),
        ({"Retry-After": "1"}, pytest.approx(4, rel=0.25)),
    ],
)
def test_retry_after_extends_backoff_up_to_maximum(headers, expected_s):
    retry = Retry(backoff_s=4, backoff_s_max=60)
    assert choose_wait_s(retry, failures=1, error=ThrottledError(headers)) == expected_s
