"""The dashboard's HTTP server and its authentication, tested with requests over loopback."""

from __future__ import annotations

import contextlib
import gzip
import http.client
import json
import re
import threading
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from waiting import eventually

from map_reduce.client.dashboard.auth import KEYS_MAX, SessionStore
from map_reduce.client.dashboard.cache import FRESH_S, ResponseCache
from map_reduce.client.dashboard.server import AGE_HEADER, SESSION_HEADER, DashboardServer
from map_reduce.errors import ClusterError, ConfigError, JobLostError

TEXT = '</script><img src=x onerror="alert(1)"> & \u202e \ud800'


class FakeJobs:
    """A fake data source that returns a fixed response, or raises ``error`` if it is set."""

    def __init__(self) -> None:
        self.asked = 0
        self.error: Exception | None = None
        self.cancelled: list[str] = []

    def cancel(self, job_id: str) -> None:
        if self.error is not None:
            raise self.error
        self.cancelled.append(job_id)

    def get_data(self, question: str) -> Any:
        if question != "jobs":
            raise KeyError(question)
        self.asked += 1
        if self.error is not None:
            raise self.error
        return {"name": TEXT}


class Reply(NamedTuple):
    status: int
    headers: dict[str, str]
    text: str


@pytest.fixture(scope="module")
def page() -> Iterator[DashboardServer]:
    server = DashboardServer(FakeJobs(), reached_by=["jobs.example.org"])
    yield server
    server.close()


def ask(
    page: DashboardServer, path: str, method: str = "GET", body: str = "", **headers: str
) -> Reply:
    """Send an HTTP request to the dashboard. Underscores in header names become hyphens."""
    host = page.address.removeprefix("http://").rstrip("/")
    connection = http.client.HTTPConnection(host, timeout=30)
    try:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        connection.request(method, path, body or None, named)
        reply = connection.getresponse()
        data = reply.read()
        packed = reply.headers.get("Content-Encoding") == "gzip"
        text = (gzip.decompress(data) if packed else data).decode()
        return Reply(reply.status, dict(reply.headers), text)
    finally:
        connection.close()


def log_in(page: DashboardServer) -> str:
    key = page.link().partition("#")[2]
    session: str = json.loads(ask(page, "/enter", "POST", key).text)
    return session


def with_session(session: str) -> dict[str, str]:
    return {SESSION_HEADER: session}


def test_login_link_works_only_once(page: DashboardServer) -> None:
    key = page.link().partition("#")[2]
    session = json.loads(ask(page, "/enter", "POST", key).text)
    assert json.loads(ask(page, "/answers/jobs", **with_session(session)).text)["values"]
    assert ask(page, "/enter", "POST", key).status == 403


def test_only_logged_in_browser_can_create_login_link(page: DashboardServer) -> None:
    link_reply = ask(page, "/link", "POST", **with_session(log_in(page)))
    assert ask(page, "/enter", "POST", json.loads(link_reply.text)).status == 200
    assert ask(page, "/link", "POST").status == 401


@pytest.mark.parametrize("key", ["", "0" * 43, "x" * 5000, "\xff\x00"])
def test_invalid_login_key_is_rejected(page: DashboardServer, key: str) -> None:
    assert ask(page, "/enter", "POST", key).status == 403


@pytest.mark.parametrize("session", ["", "0" * 43, "é"])
def test_data_request_without_valid_session_is_rejected(
    page: DashboardServer, session: str
) -> None:
    reply = ask(page, "/answers/jobs", **with_session(session))
    assert reply.status == 401
    assert "onerror" not in reply.text


def test_login_key_and_session_token_are_not_interchangeable(page: DashboardServer) -> None:
    key = page.link().partition("#")[2]
    assert ask(page, "/answers/jobs", **with_session(key)).status == 401
    assert ask(page, "/enter", "POST", log_in(page)).status == 403


def test_number_of_login_keys_and_sessions_is_bounded() -> None:
    sessions = SessionStore()
    keys = [sessions.new_key() for _ in range(KEYS_MAX + 1)]
    assert sessions.exchange_key_for_token(keys[0]) is None
    first, second = (
        sessions.exchange_key_for_token(keys[1]),
        sessions.exchange_key_for_token(keys[2]),
    )
    assert first is not None
    assert second is not None
    for _ in range(KEYS_MAX):
        sessions.exchange_key_for_token(sessions.new_key())
        # A recently used session is not evicted.
        assert sessions.is_valid(second)
    assert not sessions.is_valid(first)


def test_login_link_uses_configured_proxy_url() -> None:
    server = DashboardServer(
        FakeJobs(), reached_by=["one.example", "https://jobs.example.org/team"]
    )
    try:
        address, _, key = server.link().partition("#")
        assert address == "https://jobs.example.org/team/"
        assert ask(server, "/enter", "POST", key, Host="jobs.example.org").status == 200
        assert ask(server, "/", Host="one.example").status == 200
    finally:
        server.close()


@pytest.mark.parametrize("path", ["/", "/page.js", "/answers/jobs"])
@pytest.mark.parametrize("host", ["evil.example", "127.0.0.1.evil.example", "", "[::"])
def test_unknown_host_header_is_rejected(page: DashboardServer, path: str, host: str) -> None:
    """Checking the Host header prevents DNS rebinding attacks."""
    reply = ask(page, path, Host=host, **with_session(log_in(page)))
    assert reply.status == 403


@pytest.mark.parametrize("host", ["localhost:8000", "127.0.0.1", "[::1]:80", "jobs.example.org"])
def test_requests_through_tunnel_or_configured_proxy_are_accepted(
    page: DashboardServer, host: str
) -> None:
    assert ask(page, "/", Host=host).status == 200
    origin = {"Origin": f"https://{host}"}
    reply = ask(page, "/answers/jobs", Host=host, **origin, **with_session(log_in(page)))
    assert reply.status == 200


@pytest.mark.parametrize(
    "headers",
    [
        {"Sec_Fetch_Site": "cross-site"},
        {"Sec_Fetch_Site": "same-site"},
        {"Sec_Fetch_Site": "none"},
        {"Origin": "https://evil.example"},
        {"Origin": "http://127.0.0.1:1"},
        {"Origin": "null"},
    ],
    ids=str,
)
def test_cross_site_requests_are_rejected(page: DashboardServer, headers: dict[str, str]) -> None:
    session, key = log_in(page), page.link().partition("#")[2]
    assert ask(page, "/answers/jobs", **headers, **with_session(session)).status == 403
    assert ask(page, "/enter", "POST", key, **headers).status == 403
    assert ask(page, "/enter", "POST", key).status == 200, "the key was used up"


def test_other_sites_cannot_read_or_frame_the_page(page: DashboardServer) -> None:
    reply = ask(page, "/", Origin="https://evil.example")
    assert not [name for name in reply.headers if name.lower().startswith("access-control")]
    assert "frame-ancestors 'none'" in reply.headers["Content-Security-Policy"]
    assert "default-src 'none'" in reply.headers["Content-Security-Policy"]
    assert ask(page, "/answers/jobs", "OPTIONS").status == 501


@pytest.mark.parametrize("path", ["/nothing", "/../server.py", "/page.css/", "//etc/passwd"])
def test_paths_other_than_page_assets_return_404(page: DashboardServer, path: str) -> None:
    assert ask(page, path).status == 404


def test_page_assets_are_small_and_load_no_external_resources(page: DashboardServer) -> None:
    names = ("", "page.css", "base.js", "charts.js", "job.js", "jobs.js", "ring.js", "page.js")
    files = [ask(page, f"/{name}") for name in names]
    assert [file.status for file in files] == [200] * len(files)
    for file in files:
        assert set(re.findall(r"https?:[^\s\"']*", file.text)) <= {"http://www.w3.org/2000/svg"}
        assert "innerHTML" not in file.text
    assert sum(len(file.text) for file in files) < 100_000


def test_cancel_requires_same_origin_post_with_session() -> None:
    jobs, job_id = FakeJobs(), "a" * 64
    with contextlib.closing(DashboardServer(jobs)) as page:
        session = with_session(log_in(page))
        assert ask(page, "/cancel", "POST", job_id).status == 401
        assert ask(page, f"/cancel?{job_id}", **session).status == 404
        for header in (
            {"Sec_Fetch_Site": "cross-site"},
            {"Sec_Fetch_Site": "same-site"},
            {"Origin": "https://evil.example"},
            {"Origin": "null"},
            {"Host": "evil.example"},
        ):
            assert ask(page, "/cancel", "POST", job_id, **header, **session).status == 403
        for body in ("", job_id[:8], "../" + job_id):
            assert ask(page, "/cancel", "POST", body, **session).status == 400
        assert jobs.cancelled == []
        assert ask(page, "/cancel", "POST", job_id, **session).status == 200
        assert jobs.cancelled == [job_id]
        jobs.error = ClusterError("no node answers")
        refused = ask(page, "/cancel", "POST", job_id, **session)
        assert (refused.status, refused.text) == (409, "no node answers")


def test_user_strings_are_returned_unchanged_as_json(page: DashboardServer) -> None:
    reply = ask(page, "/answers/jobs", **with_session(log_in(page)))
    assert reply.headers["Content-Type"] == "application/json"
    assert reply.headers["X-Content-Type-Options"] == "nosniff"
    assert json.loads(reply.text) == {"values": {"name": TEXT}, "problem": "", "gone": False}


def test_matching_etag_returns_304(page: DashboardServer) -> None:
    session = log_in(page)
    tag = ask(page, "/answers/jobs", **with_session(session)).headers["ETag"]
    again = ask(page, "/answers/jobs", If_None_Match=tag, **with_session(session))
    assert (again.status, again.text) == (304, "")
    assert float(again.headers[AGE_HEADER]) >= 0


def test_unknown_data_endpoint_returns_404(page: DashboardServer) -> None:
    assert ask(page, "/answers/secrets", **with_session(log_in(page))).status == 404


def test_concurrent_requests_share_one_cluster_query() -> None:
    jobs = FakeJobs()
    answers = ResponseCache(jobs, lambda: 0.0)
    pages = [threading.Thread(target=answers.get, args=["jobs"]) for _ in range(50)]
    for thread in pages:
        thread.start()
    for thread in pages:
        thread.join()
    assert jobs.asked == 1


def test_expensive_responses_are_cached_longer() -> None:
    clock = [0.0]

    class SlowJobs(FakeJobs):
        def get_data(self, question: str) -> Any:
            clock[0] += 0.1
            return super().get_data(question)

    jobs = SlowJobs()
    answers = ResponseCache(jobs, lambda: clock[0], lambda: clock[0])
    for _ in range(400):
        answers.get("jobs")
        clock[0] += 0.25
    assert jobs.asked * 0.1 / clock[0] <= 0.021


def test_last_good_response_is_served_while_queries_fail() -> None:
    clock, jobs = [0.0], FakeJobs()
    answers = ResponseCache(jobs, lambda: clock[0])
    answers.get("jobs")
    responses = []
    for error in (ClusterError("no node answers"), JobLostError("forgotten"), ValueError("defect")):
        clock[0] += FRESH_S
        jobs.error = error
        responses.append(json.loads(gzip.decompress(answers.get("jobs").packed)))
    assert [response["values"] for response in responses] == [{"name": TEXT}] * 3
    assert [response["gone"] for response in responses] == [False, True, False]
    assert answers.age_s(answers.get("jobs")) == 3 * FRESH_S
    assert responses[0]["problem"] == "no node answers"
    assert "ValueError" in responses[2]["problem"]


def test_error_for_port_in_use_names_the_port(page: DashboardServer) -> None:
    port = int(page.address.rstrip("/").rpartition(":")[2])
    with pytest.raises(ConfigError, match=str(port)):
        DashboardServer(FakeJobs(), port=port)


def test_close_waits_until_open_pages_receive_final_response() -> None:
    jobs = FakeJobs()
    server = DashboardServer(jobs)
    session = with_session(log_in(server))
    ask(server, "/answers/jobs", **session)
    closing = threading.Thread(target=server.close, args=[60.0])
    closing.start()
    asked = jobs.asked
    # Poll the server, as an open page does.
    eventually(lambda: ask(server, "/answers/jobs", **session) and jobs.asked > asked)
    closing.join(30.0)
    assert not closing.is_alive()


def test_drain_waits_until_final_response_is_sent() -> None:
    jobs = FakeJobs()
    answers = ResponseCache(jobs)
    early = answers.get("jobs")
    closing = threading.Thread(target=answers.drain, args=[30.0])
    closing.start()
    final = eventually(lambda: (answer := answers.get("jobs")).is_final and answer)
    answers.mark_sent("jobs", early)
    closing.join(0.05)
    assert closing.is_alive()
    answers.mark_sent("jobs", final)
    closing.join(30.0)
    assert not closing.is_alive()


def test_close_does_not_wait_if_no_page_is_open() -> None:
    closing = threading.Thread(target=DashboardServer(FakeJobs()).close, args=[1e6])
    closing.start()
    closing.join(30.0)
    assert not closing.is_alive()
