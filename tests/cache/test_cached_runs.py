"""Runs of a script with the cache, each in a new process, while its files and code are edited."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

pytestmark = pytest.mark.long

SCRIPT = """\
{comments}import dataclasses, io, json, os, sys
from pathlib import Path
from map_reduce import Options, ServerInterface, counter, reducers
import rules

OFFSET = {offset}

@dataclasses.dataclass(frozen=True)
class Group:
    number: int

def weigh(number):
    return number * {factor} + OFFSET

def read_control(name):
    # Read a file that the cache cannot see, so that the test's own changes repeat nothing.
    with io.FileIO(name + "_control") as file:
        return file.read().decode()

def parse(line_number, line):
    with open("calls", "a") as calls:
        print(line, file=calls)
    if read_control("kill-at") == line:
        os.kill(int(read_control("pid")), 9)
    counter("lines").add()
    number = int(line.split()[1])
    return [(Group(rules.group(number)), weigh(number) + line_number)]

def outcome(server, cache):
    options = Options(cache=cache, on_bad_record="skip:1000")
    job = server.startup("logs/*", parse, {reduce}, options=options)
    results = sorted((key.number, value) for key, value in job.result().items())
    return [results, job.counters, sorted(map(str, job.skipped))], job.report.cache

Path("pid_control").write_text(str(os.getpid()))
with ServerInterface(slots={slots}, quiet=True, progress=False) as server:
    cached, said = outcome(server, True)
    calls = Path("calls").read_text().splitlines()
    print(json.dumps([cached, outcome(server, False)[0], calls, said]))
"""

REDUCERS = {
    "kept": "lambda key, values: values",
    "also kept": "lambda key, values: values[::-1]",
    "sum": "reducers.sum",
    "max": "reducers.max",
}
NAMES = st.sampled_from("abcd")


class Project:
    """A folder with a script, a module and logs. No two lines of its logs are equal."""

    def __init__(self, folder):
        self.folder = folder
        self.code = {"offset": 0, "factor": 1, "modulus": 3}
        self.reduce, self.slots, self.comments = "kept", 2, 0
        self._lines = 0
        (folder / "logs").mkdir()

    def log(self, name):
        return self.folder / "logs" / name

    def new_lines(self, count, bad=False):
        self._lines += count
        numbers = range(self._lines - count, self._lines)
        return "".join(f"{n:05} {'bad' if bad else f'{n:03}'}\n" for n in numbers)

    def run(self, kill_at=""):
        """Run the script. Return the mapped lines and the cache summary, or None if killed."""
        folder, comments = self.folder, "# a comment\n\n" * self.comments
        settings = {"reduce": REDUCERS[self.reduce], "slots": self.slots, "comments": comments}
        (folder / "job.py").write_text(SCRIPT.format(**self.code, **settings))
        rules = f"{comments}def group(number):\n    return number % {self.code['modulus']}\n"
        (folder / "rules.py").write_text(rules)
        (folder / "calls").write_text("")
        (folder / "kill-at_control").write_text(kill_at)
        (folder / "tmp").mkdir(exist_ok=True)  # a killed script leaves its temporary files
        env = {"MR_CACHE_FOLDER": str(folder / "cache"), "TMPDIR": str(folder / "tmp")}
        done = subprocess.run(
            [sys.executable, "-B", "job.py"],
            cwd=folder,
            env=os.environ | env,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        # The return code is -9 on POSIX, and 9 on Windows.
        if kill_at and abs(done.returncode) == 9:
            return None
        assert done.returncode == 0, done.stderr
        cached, fresh, calls, said = json.loads(done.stdout)
        assert cached == fresh
        return calls, said

    def entries(self):
        return sorted(path for path in (self.folder / "cache").rglob("*") if path.is_file())


class EditsAndRuns(RuleBasedStateMachine):
    """After each edit, a cached run must match an uncached run, and map only uncached files."""

    def __init__(self):
        super().__init__()
        self.project = Project(Path(tempfile.mkdtemp()))
        self.known = set()

    def teardown(self):
        shutil.rmtree(self.project.folder, ignore_errors=True)

    def work_of(self, path, combiner):
        text = path.read_text()
        return *self.project.code.values(), text, "bad" in text and path.name, combiner

    def run(self, kill_at=""):
        project = self.project
        combiner = "" if "kept" in project.reduce else project.reduce
        logs = sorted(project.log("").iterdir())
        new = [
            path
            for path in logs
            if self.known.isdisjoint((self.work_of(path, ""), self.work_of(path, combiner)))
        ]
        if (ran := project.run(kill_at)) is not None:
            allowed = {line for path in new for line in path.read_text().splitlines()}
            assert set(ran[0]) <= allowed, ran[1]
            self.known.update(self.work_of(path, combiner) for path in new)

    @initialize()
    def first_run(self):
        for name in "ac":
            self.project.log(name).write_text(self.project.new_lines(4))
        self.run()

    @rule(name=NAMES, count=st.integers(0, 3), bad=st.booleans(), mode=st.sampled_from("aw"))
    def write_or_append(self, name, count, bad, mode):
        with open(self.project.log(name), mode) as file:
            file.write(self.project.new_lines(count, bad))
        self.run()

    @rule()
    def rewrite_with_the_same_size_and_time(self):
        path = min(self.project.log("").iterdir())
        before = path.stat()
        path.write_text(self.project.new_lines(len(path.read_text().splitlines())))
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
        assert path.stat().st_size == before.st_size
        self.run()

    @rule(name=NAMES)
    def rotate(self, name):
        max(self.project.log("").iterdir()).replace(self.project.log(name))
        self.run()

    @rule(part=st.sampled_from(["offset", "factor", "modulus"]), value=st.integers(1, 3))
    def edit_code(self, part, value):
        self.project.code[part] = value
        self.run()

    @rule(reduce=st.sampled_from(list(REDUCERS)), slots=st.integers(1, 3), more=st.integers(0, 1))
    def edit_what_map_does_not_use(self, reduce, slots, more):
        self.project.reduce, self.project.slots = reduce, slots
        self.project.comments += more
        self.run()

    @rule(name=NAMES, at=st.integers(0, 2))
    def kill_and_resume(self, name, at):
        lines = self.project.new_lines(3)
        self.project.log(name).write_text(lines)
        self.run(kill_at=lines.splitlines()[at])
        self.run()

    @rule(number=st.integers(0, 20), truncates=st.booleans())
    def damage_an_entry(self, number, truncates):
        entries = self.project.entries()
        path = entries[number % len(entries)]
        data = path.read_bytes()
        path.write_bytes(data[: len(data) // 2] if truncates else data[::-1])
        self.known.clear()
        self.run()


TestEditsAndRuns = pytest.mark.slow(EditsAndRuns.TestCase)
TestEditsAndRuns.settings = settings(
    max_examples=max(1, settings().max_examples // 16), stateful_step_count=8
)


@pytest.mark.slow
def test_cached_runs_stay_correct_after_each_kind_of_edit():
    edits = EditsAndRuns()
    try:
        edits.first_run()
        edits.write_or_append(name="c", count=2, bad=True, mode="a")
        edits.rewrite_with_the_same_size_and_time()
        edits.rotate(name="b")
        edits.edit_code(part="offset", value=2)
        edits.edit_what_map_does_not_use(reduce="also kept", slots=1, more=1)
        edits.edit_what_map_does_not_use(reduce="sum", slots=3, more=0)
        edits.edit_code(part="factor", value=2)
        edits.edit_what_map_does_not_use(reduce="max", slots=2, more=0)
        edits.kill_and_resume(name="d", at=1)
        edits.damage_an_entry(number=0, truncates=False)
    finally:
        edits.teardown()


def test_report_lists_reused_files_and_reasons_for_cache_misses(tmp_path):
    project = Project(tmp_path)
    for name in "abc":
        project.log(name).write_text(project.new_lines(2))
    assert project.run()[1] == "mapping everything: it is not in the cache yet"
    assert project.run() == ([], "reused 3 of 3 files; mapped nothing")
    project.log("b").write_text(project.new_lines(1))
    project.log("0").write_text(project.new_lines(1))
    calls, said = project.run()
    assert Counter(calls) == {"00006 006": 1, "00007 007": 1}
    assert said == "reused 2 of 4 files; mapped 2 (1 new; 1 changed)"
    project.code["modulus"] = 2
    assert project.run()[1] == "mapping everything again: `rules.group` has changed"
