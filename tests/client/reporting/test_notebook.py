"""How a notebook displays a job's live progress, results and errors."""

from __future__ import annotations

import os
import sys
import threading
from datetime import date
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from waiting import eventually

from map_reduce import ServerInterface
from map_reduce.client.progress import extrapolate_progress
from map_reduce.client.reporting.notebook import table_html
from map_reduce.client.reporting.progress_bar import ProgressBar, print_line
from map_reduce.errors import MapError
from map_reduce.messages.jobs import ItemProgress

WAIT_S = 60.0


class Notebook:
    """A fake IPython kernel that records the displayed output."""

    def __init__(self) -> None:
        self.outputs: list[dict[str, str]] = []
        self.updated = threading.Semaphore(0)

    def display(self, bundle: dict[str, str], *, raw: bool, display_id: bool = False) -> Any:
        assert raw
        self.outputs.append(bundle)
        place = len(self.outputs) - 1

        def update(bundle: dict[str, str], *, raw: bool) -> None:
            assert raw
            self.outputs[place] = bundle
            self.updated.release()

        return SimpleNamespace(update=update) if display_id else None


@pytest.fixture
def notebook(monkeypatch: pytest.MonkeyPatch) -> Notebook:
    fake_notebook = Notebook()
    ipython = SimpleNamespace(
        get_ipython=lambda: SimpleNamespace(kernel=object()),
        display=SimpleNamespace(display=fake_notebook.display),
    )
    monkeypatch.setitem(sys.modules, "IPython", ipython)  # type: ignore[arg-type]
    return fake_notebook


def tagged(number: int, line: str) -> list[tuple[str, int]]:
    print("<i>read</i>", line)
    return [(f"<b>{line}</b>", int(line))]


def total(key: str, values: list[int]) -> int:
    return sum(values)


@pytest.mark.long
def test_a_pipeline_shows_its_rows_as_a_table(notebook: Notebook) -> None:
    with ServerInterface(slots=1, quiet=True, progress=False) as server:
        job = server.read([{"<i>": "a", "n": n} for n in range(12)]).map(dict, retry=1).start()
        job.wait(WAIT_S)
        job._ipython_display_()
        job.result(WAIT_S)
        job._ipython_display_()
    assert len(notebook.outputs) == 2
    for output in notebook.outputs:
        html = output["text/html"]
        assert "<tr><th>&lt;i&gt;</th><th>n</th></tr><tr><td>a</td><td>0</td></tr>" in html
        assert html.endswith("<td>9</td></tr></table><div>… and more</div>")
        assert html.count("<table>") == 1


def test_notices_are_displayed_in_notebook_instead_of_stderr(
    notebook: Notebook, capsys: Any
) -> None:
    ServerInterface("inline").close()
    assert notebook.outputs[0]["text/plain"].startswith("map-reduce: inline")
    assert capsys.readouterr() == ("", "")


@pytest.mark.long
def test_only_the_last_state_of_a_nested_bar_is_shown(notebook: Notebook, capsys: Any) -> None:
    with ServerInterface("embedded", slots=1, progress=False) as server:
        list(server.map(print, ["\rmodel 0%\x1b[A\n\rmodel 100%"]))
    assert capsys.readouterr().out == "[map 0] model 100%\n"


@pytest.mark.long
def test_job_shows_its_results_with_user_strings_escaped(notebook: Notebook) -> None:
    with ServerInterface(slots=1, quiet=True, progress=False) as server:
        job = server.startup([str(n) for n in range(20)], tagged, total, name="<u>")
        job.wait(WAIT_S)
        job._ipython_display_()
        job.result(WAIT_S)
        job._ipython_display_()
    assert len(notebook.outputs) == 2
    for output in notebook.outputs:
        assert "<td>&lt;b&gt;0&lt;/b&gt;</td><td>0</td>" in output["text/html"]
        assert "&lt;u&gt;" in output["text/html"]
        assert "and more" in output["text/html"]


@pytest.mark.long
def test_running_job_display_updates_until_job_fails(notebook: Notebook, tmp_path: Path) -> None:
    gate = str(tmp_path / "gate")

    def waiting(number: int, line: str) -> list[tuple[str, int]]:
        eventually(lambda: os.path.exists(gate))
        return tagged(number, line)

    with ServerInterface(slots=1, quiet=True, progress=False) as server:
        job = server.startup(["a word"], waiting, total)
        job._ipython_display_()
        assert "<progress" in notebook.outputs[0]["text/html"]
        Path(gate).touch()
        with pytest.raises(MapError):
            job.result(WAIT_S)
        while "failed" not in notebook.outputs[0]["text/html"]:
            assert notebook.updated.acquire(timeout=WAIT_S)
    (output,) = notebook.outputs
    assert "invalid literal for int()" in output["text/html"]
    assert "&lt;i&gt;read&lt;/i&gt; a word" in output["text/html"]


def test_progress_bar_is_cleared_and_final_message_remains(
    notebook: Notebook,
) -> None:
    half = extrapolate_progress(ItemProgress(10, 20), 5.0)
    with ProgressBar("words", None) as bar:
        assert bar.is_shown
        bar.show(half)
        assert 'value="0.500"' in notebook.outputs[0]["text/html"]
    print_line("it is done")
    assert [output["text/plain"] for output in notebook.outputs] == ["", "it is done"]


@pytest.mark.long
def test_rich_display_is_disabled_outside_notebook() -> None:
    with ServerInterface(slots=1, quiet=True) as server:
        job = server.startup(["1"], tagged, total)
        with pytest.raises(NotImplementedError):
            job._ipython_display_()
        job.result(WAIT_S)


def test_table_formats_dates_and_decimals_with_str() -> None:
    html = table_html(["day", "amount"], [(date(2026, 3, 2), Decimal("7.50"))])
    assert "<td>2026-03-02</td><td>7.50</td>" in html
