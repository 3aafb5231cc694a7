"""``--take-over`` reuses the cached results that an earlier warning pointed to."""

import re
import subprocess
import sys

import pytest

JOB = """
class Client:
    def __init__(self, timeout):
        self.timeout = timeout

    def __call__(self, number, line):
        with open("calls.log", "a") as log:
            print(line, file=log)
        return [(line, self.timeout)]

f = Client(timeout={})
"""


@pytest.mark.long
def test_take_over_reuses_cached_results_after_attribute_change(tmp_path, monkeypatch):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    (tmp_path / "data.txt").write_text("a\n")

    def run(timeout, *flags):
        (tmp_path / "jobs.py").write_text(JOB.format(timeout))
        command = [sys.executable, "-m", "map_reduce", "run", "data.txt", "--map", "jobs.py:f"]
        command += ["--reduce", "sum", "--cache-version", "1", *flags]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
        return ended.stdout.split(), ended.stderr

    assert run(5)[0] == ["a", "5"]
    _, offer = run(60)
    assert "the attribute `timeout` of `Client` has changed" in offer
    code = re.search(r'take_over="(\w+)"', offer)[1]
    results, said = run(60, "--take-over", code)
    assert results == ["a", "5"]
    assert "warning" not in said.lower()
    assert (tmp_path / "calls.log").read_text().split() == ["a", "a"]
