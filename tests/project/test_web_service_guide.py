"""Runs the guide "Call a web service" with the real ``openai`` client and a local mock server."""

import json
import sqlite3
import threading
from collections import Counter
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from loopback_only import loopback_only
from manual_pages import ROOT, copy_examples, run_python_blocks

pytestmark = pytest.mark.long

GUIDE = (ROOT / "docs/guides/call-a-web-service.md").read_text(encoding="utf-8")
VOTES = Counter({"Tea on the train": 5})


def label_of(text):
    return ("food", "travel", "other")[sum(text.encode()) % 3]


class Completions(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status, content = self.server.answer(request["messages"][0]["content"].partition("\n")[2])
        body = json.dumps({"choices": [{"message": {"content": content}}]}).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        """Disable request logging."""


class Service(ThreadingHTTPServer):
    """A mock API that always fails for inputs in ``refused``, and once for ``first_answer``."""

    request_queue_size = 128
    daemon_threads = False

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Completions)
        self.asked = []
        self.refused = set()
        self.first_answer = {}

    def answer(self, text):
        self.asked.append(text)
        if text in self.refused:
            return 400, ""
        return self.first_answer.pop(text, (200, json.dumps({"label": label_of(text)})))


@pytest.fixture
def service(monkeypatch, tmp_path):
    pytest.importorskip("openai")
    with loopback_only(), Service() as server:
        monkeypatch.setenv("OPENAI_BASE_URL", f"http://127.0.0.1:{server.server_port}/v1")
        monkeypatch.setenv("OPENAI_API_KEY", "a key for tests")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def run_guide(service, folder, rows):
    """Run the guide, check the labels in its outputs, and return the inputs sent to the service."""
    (folder / "examples/sample.jsonl").write_text("\n".join(map(json.dumps, rows)))
    service.asked.clear()
    save_frame = '```python\nframe.to_json("out/frame.jsonl", orient="records", lines=True)\n```'
    guide = GUIDE.replace("calls_max=200", f"calls_max={2 * len(rows)}")
    run_python_blocks(guide + save_frame, folder, timeout_s=600)
    unlabelled = {None, *service.refused}
    expected = [
        {**row, "label": None if row["text"] in unlabelled else label_of(row["text"])}
        for row in rows
    ]
    for pattern in "out/labelled.jsonl/*.jsonl", "out/frame.jsonl":
        saved = "".join(path.read_text() for path in sorted(folder.glob(pattern)))
        assert [*map(json.loads, saved.splitlines())] == expected
    with closing(sqlite3.connect(folder / "out/labels.db")) as database:
        stored = database.execute("select id, label from labels order by id").fetchall()
    assert stored == sorted((row["id"], row["label"]) for row in expected)
    return Counter(service.asked)


@pytest.mark.slow
def test_guide_prints_documented_output(service, tmp_path):
    printed, shown = run_python_blocks(GUIDE, copy_examples(tmp_path))
    assert printed == shown


@pytest.mark.parametrize(
    "count", [100, pytest.param(20_000, marks=[pytest.mark.slow, pytest.mark.timeout(1200)])]
)
def test_second_run_calls_service_only_for_failed_rows(service, tmp_path, count):
    folder = copy_examples(tmp_path)
    texts = [f"post {number}" for number in range(count)]
    rows = [{"id": number, "text": text} for number, text in enumerate(texts)]
    rows.append({"id": count, "text": None})
    refused = texts[50::100]
    faults = [(500, ""), (200, "Certainly! {"), (200, '{"label": "tea"}')]
    retried = {text: fault for at, fault in enumerate(faults) for text in texts[at::300]}
    service.refused.update(refused)
    service.first_answer.update(retried)
    # The DataFrame example reuses the pipeline's cached results, and only retries rejected inputs.
    assert run_guide(service, folder, rows) == Counter([*texts, *retried, *refused]) + VOTES

    service.refused.clear()
    changed = [{**row, "stars": 3} for row in reversed(rows)]
    assert run_guide(service, folder, changed) == Counter(refused)
