"""Passwords, signatures and tokens appear in no output and in no file of the state folder."""

from __future__ import annotations

import base64
import os
import re
import subprocess
import sys
import traceback
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

pytest.importorskip("aiohttp", reason="of the extra test")

from loopback_only import closed_port, loopback_only
from store_servers import WebServer, closing_store_connections, web_server

from map_reduce import Csv, Files, Job
from map_reduce.client.history.listing import past_jobs
from map_reduce.client.history.sources import find_past_job
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.results.destinations import open_destination
from map_reduce.errors import MapReduceError
from map_reduce.messages import PastJob, Progress
from map_reduce.readers.storage import timeouts
from map_reduce.scheduling.history.entries import encode_entry
from map_reduce.scheduling.history.store import CURRENT_FILE, History
from map_reduce.util.redaction import public_name, redact

HIDDEN = "c0ffee5ec2e7"

LINKS = [
    "http://{host}/{path}?X-Amz-Signature={secret}&X-Amz-Expires=60",
    "http://{host}/{path}?name=UTF-8''a.txt&s={secret}",
    'http://{host}/{path}?name="a b.txt"&s={secret}%2B%3D',
    "http://{host}/{path}?{secret}",
    "HTTP://ann:{secret}@{host}/{path}",
    "http://ann:p@{secret}@{host}/{path}#{secret}",
    "http://{secret}@{host}/{path}",
]


class EchoServer(WebServer):
    """A server that echoes the request in its error responses, as some gateways do."""

    def answer(self, request: BaseHTTPRequestHandler) -> None:
        if request.path.startswith("/echo"):
            request.send_error(400, f"bad request {request.path}")
        else:
            super().answer(request)


@pytest.fixture(scope="module")
def web() -> Iterator[WebServer]:
    with loopback_only(), closing_store_connections(), web_server(EchoServer) as server:
        server.files |= {"a.txt": b"1\nx\n", "latin.txt": b"\xe4\n"}
        server.failing |= {"busy": (10**6, "503"), "reset": (10**6, "reset")}
        server.redirects |= {"circle": "/circle", "moved": f"/echo?signature={HIDDEN}"}
        yield server


def error_text(data: object) -> str:
    with pytest.raises(MapReduceError) as caught:
        describe_input(data)
    return "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize("link", LINKS)
def test_url_secrets_do_not_appear_in_errors_or_logs(
    web: WebServer, link: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeouts, "RETRY_DELAYS_S", (0.001,))
    caplog.set_level("DEBUG")
    with closed_port() as nobody:
        paths = ("missing", "busy", "reset", "circle", "moved", "echo", "echo/*.txt", "no/*.txt")
        places = [*((web.host, path) for path in paths), (nobody, "a"), ("127.0.0.1:99999", "a")]
        for host, path in places:
            address = link.format(host=host, path=path, secret=HIDDEN)
            assert HIDDEN not in error_text(address) + caplog.text
    assert HIDDEN not in error_text(Path(address)) + error_text(f" {address}")
    assert HIDDEN not in repr(Csv(address)) + public_name(address)
    with pytest.raises(MapReduceError) as caught:
        open_destination(address)
    assert HIDDEN not in str(caught.value)


@pytest.mark.parametrize(
    "address",
    [
        "s3n://KEY:ab/{secret}@bucket/a",
        "s3://KEY:12/{secret}@bucket/*",
        "http://ann:{secret}/x@127.0.0.1:1/a",
        "http://ann:x?{secret}@127.0.0.1/a",
        "unknown://box/a.csv?sv=1&sig={secret}",
        "memory://ann:{secret}@a",
        "file://ann:{secret}@host/a",
        "simplecache::http://127.0.0.1/a?s={secret}",
        "127.0.0.1/a.txt?token={secret}",
    ],
)
def test_secrets_in_malformed_urls_do_not_appear_in_errors(web: WebServer, address: str) -> None:
    assert HIDDEN not in error_text(Files(address.format(secret=HIDDEN)))


@pytest.mark.parametrize(
    "text",
    [
        "GET http://host:80/search?q=token&page=2 by ann@example.org",
        "http://host:8080/@ann and s3://bucket/202?/key=1/a",
        "abfs://container@account.host/a",
        "s3://arn:aws:s3:eu-west-1:1:accesspoint/photos/a@2x.png",
    ],
)
def test_text_without_secrets_is_unchanged(text: str) -> None:
    assert redact(text) == text
    if " " not in text:
        assert public_name(text) == text


def test_url_query_is_redacted_from_job_name() -> None:
    assert Job(max, min, name=f"of http://host/a?s={HIDDEN}").name == "of http://host/a?…"


def test_secrets_in_old_history_are_redacted_on_display(tmp_path: Path) -> None:
    command = f"map-reduce run 'http://host/a?s={HIDDEN}' --map words"
    old = PastJob(
        "a" * 64, f"http://host/a?s={HIDDEN}", 1.0, 2.0, 1, Progress("done"), 0, command=command
    )
    (tmp_path / CURRENT_FILE).write_bytes(b"\n%b\n" % encode_entry(old))
    history = History(tmp_path, jobs_max=9, days_max=1, wall_s=lambda: 3.0)
    assert [job.name for job in past_jobs(history)] == ["http://host/a?…"]
    job = find_past_job(history, old.job_id)
    assert job is not None
    assert job.command == ""


FUNCTIONS = """
def number(line_number, line):
    return [("sum", int(line))]
"""

SCRIPT = """
import sys
from map_reduce import Options, ServerInterface, reducers

def fetch(index, link):
    raise ValueError(f"cannot fetch {link}")

with ServerInterface() as server:
    options = Options(on_bad_record="skip:1")
    job = server.startup([sys.argv[1]], fetch, reducers.sum, name=sys.argv[1], options=options)
    print(job.result(), job.skipped, job, job.report)
    try:
        server.startup([sys.argv[1]], fetch, reducers.sum).result()
    except ValueError as error:
        print(error)
"""


@pytest.mark.long
def test_commands_and_scripts_leak_no_secrets_to_output_or_state_folder(
    web: WebServer, tmp_path: Path
) -> None:
    state = tmp_path / "state"
    (tmp_path / "jobs.py").write_text(FUNCTIONS)
    (tmp_path / "script.py").write_text(SCRIPT)
    env = {**os.environ, "XDG_STATE_HOME": str(state), "MR_LOG_LEVEL": "debug"}

    def run(*words: str, status: int = 0) -> str:
        done = subprocess.run(
            [sys.executable, *words], cwd=tmp_path, env=env, capture_output=True, timeout=120
        )
        output = (done.stdout + done.stderr).decode()
        assert done.returncode == status, output
        assert HIDDEN not in output
        return output

    def links(path: str) -> list[str]:
        return [link.format(host=web.host, path=path, secret=HIDDEN) for link in LINKS]

    command = "-m", "map_reduce"
    job = "--map", "jobs.py:number", "--reduce", "sum"
    inputs = *links("a.txt"), *links("echo"), *links("latin.txt")
    assert "sum\t7" in run(*command, "run", *inputs, *job, "--on-bad-record", "skip:99")
    failed = run(*command, "run", links("a.txt")[1], *job, status=1)
    job_id = re.findall(r"replay (\w+)", failed)[0]
    assert "invalid literal" in run(*command, "replay", job_id, status=1)
    assert "cannot fetch" in run("script.py", links("a.txt")[0])
    run(*command, "run", "a.txt", *job, links("a.txt")[1], "--top", links("a.txt")[0], status=2)
    run(*command, "run", links("a.txt")[1], "--mapper", "false", status=1)
    run(*command, "show", job_id, "--json")
    run(*command, "jobs", "--scripts", "--json")
    stored = [path.read_bytes() for path in state.rglob("*") if path.is_file()]
    assert any(job_id.encode() in data for data in stored)
    for data in stored:
        pickles = map(base64.b64decode, re.findall(rb'"(gA[\w+/]+=*)"', data))
        assert not any(HIDDEN.encode() in part for part in (data, *pickles))


@pytest.mark.long
def test_input_repr_shows_arguments_but_not_credentials() -> None:
    table = Csv("a", types={"n": int}, missing=["-"], columns=["n"], storage_options={"k": HIDDEN})
    assert repr(table).endswith("types={'n': <class 'int'>}, missing=('-',), columns=('n',))")
    assert HIDDEN not in repr(table)
    assert repr(Csv("a")).endswith("quotes=True, decimal=None)")
