"""A run reports the results that it reused by item, or suggests the option that would."""

import uuid

import pytest
from waiting import take_time

from map_reduce import Cache, Options, ServerInterface, reducers
from map_reduce.client.cache import lookup
from map_reduce.client.explain import describe_cache
from map_reduce.client.reporting import per_item_hint, progress_bar
from map_reduce.client.reporting.summary import RunSummary
from map_reduce.errors import ConfigError
from map_reduce.messages import Figures, Progress
from map_reduce.messages.history import PastJob
from map_reduce.scheduling.jobs.stage_totals import InputSize, add_metrics


def shout(line):
    return line.upper()


def whisper(line):
    return line.lower()


def pair(number, line):
    return [(line, 1)]


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded", progress=True) as server:
        yield server


def test_per_item_must_be_a_bool():
    with pytest.raises(ConfigError, match="per_item must be True or False"):
        Cache(per_item=1)


def test_reused_results_are_summed_over_stages_and_windows():
    stage = Figures(cache="reused 0 of 1 file; mapped 1 (changed)", results_reused=499)
    figures = add_metrics(stage, stage, InputSize())
    assert describe_cache(figures).endswith("(changed); reused 998 results by item")
    job = PastJob("id", "name", 0.0, 0.0, 1, Progress("done", records=1000), 0, figures=figures)
    window = RunSummary.of(job, 2.0)
    assert window.plus(window).describe().endswith(": 1,996 results reused by item")


def shout_slowly(line):
    take_time(0.02)
    return line.upper()


@pytest.mark.long
def test_report_and_explanation_count_the_results_reused_by_item(server, tmp_path):
    options = Options(cache=Cache(values=uuid.uuid4().hex, per_item=True))
    file = tmp_path / "a.txt"
    for text in "a\nb\nc\n", "a\nb\nc\nd\n":
        file.write_text(text)
        job = server.read(file, options=options).map(shout_slowly).start()
        job.result()
    assert job.report.cache.endswith("; reused 3 results by item")
    assert "reused 3 results by item" in str(job.explain())


@pytest.mark.long
class TestHint:
    @pytest.fixture
    def options(self):
        return Options(cache=Cache(values=uuid.uuid4().hex))

    @pytest.fixture
    def count_hints(self, monkeypatch, capsys):
        """Return a function that runs a script as if in a new process, and counts its hints."""
        monkeypatch.setattr(per_item_hint, "MAPPING_S_MIN", 0.0)
        monkeypatch.setattr(progress_bar, "BAR_DELAY_S", 0.0)

        def count(script):
            per_item_hint._printed.clear()
            lookup._KEYS_RUN_IN_PROCESS.clear()
            script()
            return capsys.readouterr().err.count("Cache(per_item=True)")

        return count

    @pytest.fixture
    def file(self, tmp_path):
        path = tmp_path / "a.txt"
        path.write_text("a\nb\n")
        return path

    @pytest.mark.parametrize("form", ["pipeline", "later stage", "startup"])
    def test_only_changed_input_gets_the_hint(self, server, options, count_hints, file, form):
        def script():
            if form == "startup":
                server.startup(file, pair, reducers.sum, options=options).result()
            elif form == "pipeline":
                server.read(file, options=options).map(shout).collect()
            else:
                server.read(file, options=options).distinct().map(shout).collect()

        assert [count_hints(script), count_hints(script)] == [0, 0]
        file.write_text("a\nc\n")
        assert count_hints(script) == 1

    def test_script_gets_one_hint(self, server, options, count_hints, file):
        def script():
            for text in "abc":
                file.write_text(text)
                server.read(file, options=options).map(shout).collect()

        assert count_hints(script) == 1

    def test_new_file_gets_no_hint(self, server, options, count_hints, file):
        def script():
            server.read(file.with_name("*.txt"), options=options).map(shout).collect()

        count_hints(script)
        file.with_name("b.txt").write_text("c\n")
        assert count_hints(script) == 0

    @pytest.mark.parametrize("reason", ["code edit", "option", "call limits", "short run"])
    def test_no_hint_if_it_does_not_apply(self, server, count_hints, file, monkeypatch, reason):
        options = Options(cache=Cache(values=uuid.uuid4().hex, per_item=reason == "option"))
        limits = {"retry": 1} if reason == "call limits" else {}
        if reason == "short run":
            monkeypatch.setattr(per_item_hint, "MAPPING_S_MIN", 3600.0)
        function = shout

        def script():
            server.read(file, options=options).map(function, **limits).start(name=reason).result()

        count_hints(script)
        file.write_text("a\nc\n")
        function = whisper if reason == "code edit" else shout
        assert count_hints(script) == 0

    def test_windows_of_a_loop_are_not_mistaken_for_changes(self, server, options, count_hints):
        lines = [str(number) for number in range(300)]

        def script():
            list(server.map(shout, iter(lines), options=options))

        assert count_hints(script) == 0
        lines.insert(0, "new")
        assert count_hints(script) == 1
