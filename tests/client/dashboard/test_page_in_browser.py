"""The dashboard in Chromium, with running, failed and finished jobs, and a node failure."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
import types
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from waiting import eventually

from map_reduce.client.cluster.findings import Finding
from map_reduce.client.cluster.health import ClusterHealth
from map_reduce.client.dashboard.script_source import ScriptSource
from map_reduce.client.dashboard.server import DashboardServer
from map_reduce.client.dashboard.sources import ClusterSource
from map_reduce.client.dashboard.views import large_ring_view
from map_reduce.client.reporting.idle_slots import IdleWatch
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import ClusterError, JobCancelledError
from map_reduce.job import Options
from map_reduce.messages import MissingNode, NodeStatus
from map_reduce.messages.identifiers import Address, Member
from map_reduce.session.local_cluster import LocalCluster

pytestmark = pytest.mark.slow

BROWSERS = ("chromium", "chromium-browser", "google-chrome", "chrome")
QUIET = ("--disable-background-networking", "--disable-component-update", "--disable-sync")
WAIT_MS = 90_000
WIDTHS = (360, 1280)
EVIL = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    """A headless Chromium browser."""
    playwright = pytest.importorskip("playwright.sync_api", reason="pip install --group browser")
    path = next(filter(None, map(shutil.which, BROWSERS)), None)
    if path is None:
        pytest.skip(f"no browser is on the PATH: {', '.join(BROWSERS)}")
    with playwright.sync_playwright() as driver:
        launched = driver.chromium.launch(executable_path=path, args=QUIET)
        yield launched
        launched.close()


@pytest.fixture(scope="module")
def script() -> Iterator[ServerInterface]:
    """A ``ServerInterface`` with an embedded node, which serves the dashboard."""
    with ServerInterface(slots=2, quiet=True) as interface:
        yield interface


@contextmanager
def opened(browser: Any, link: str, expected_error: str = "", **options: Any) -> Iterator[Any]:
    """Open the link in a new browser context. Fail on other page errors or external requests."""
    context = browser.new_context(**options)
    context.set_default_timeout(WAIT_MS)
    wrong: list[str] = []
    page = context.new_page()
    page.on("pageerror", lambda error: wrong.append(str(error)))
    page.on("console", lambda message: message.type == "error" and wrong.append(message.text))
    page.on("dialog", lambda dialog: wrong.append(dialog.message))
    home = link.partition("#")[0]
    page.on("request", lambda request: request.url.startswith(home) or wrong.append(request.url))
    page.goto(link)
    try:
        yield page
    finally:
        context.close()
    assert [error for error in wrong if not (expected_error and expected_error in error)] == []


def fits(page: Any) -> None:
    """Assert that the page does not overflow horizontally at any width, in either theme."""
    for width in WIDTHS:
        page.set_viewport_size({"width": width, "height": 800})
        for theme in ("light", "dark"):
            page.emulate_media(color_scheme=theme)
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), width


def blocking_map(number: int, path: str) -> list[tuple[str, int]]:
    """A map function that blocks until the test writes to the named pipe at ``path``."""
    return [(Path(path).read_text(), number)]


def inverse(number: int, item: Any) -> list[tuple[str, float]]:
    return [(item, 1 / len(item.strip()))]


def total(key: Any, values: list[Any]) -> Any:
    return sum(values)


def test_job_page_updates_until_job_finishes(browser: Any, script: Any, tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    job = script.startup([str(pipe)], blocking_map, total, name=EVIL)
    with opened(browser, script.dashboard()) as page:
        page.get_by_role("link", name="<img").focus()
        page.keyboard.press("Enter")
        page.locator(".state.map").wait_for()
        assert page.locator("h1").inner_text().startswith(EVIL)
        fits(page)
        pipe.write_text(EVIL)
        page.locator(".state.done").wait_for()
        page.get_by_text("Timeline").wait_for()
        assert page.locator("main img").count() == 0
        fits(page)
        page.reload()
        page.locator(".state.done").wait_for()
    assert job.result() == {EVIL: 0}


def test_pipeline_page_updates_until_later_stage_fails(
    browser: Any, script: Any, tmp_path: Path
) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    counts = script.read([{EVIL: str(pipe)}]).count_by(EVIL)
    numbers = counts.map_batches(lambda pairs: [int(Path(pairs[0][0]).read_text())], size=1)
    numbers.sort().start("three stages")
    with opened(browser, script.dashboard()) as page:
        page.get_by_role("link", name="three stages").filter(has_text="stage 2 of 3").click()
        page.locator(".stages .state.map").wait_for()
        assert page.locator(".stages .state").all_inner_texts() == ["done", "mapping", "waiting"]
        fits(page)
        pipe.with_name("text").write_text("no number")
        with pipe.open("w") as first_attempt:
            # Replace the pipe with a regular file, so that the second attempt does not block.
            pipe.with_name("text").replace(pipe)
            first_attempt.write("no number")
        page.locator(".stages .state.failed").wait_for()
        assert page.locator(".stages .state").all_inner_texts() == ["done", "failed", "not run"]
        assert page.locator(".failure .record").inner_text().startswith("in step 2, map_batches(")
        assert "<img" in page.locator(".stages").inner_text()
        assert "count_by('<img" in page.locator(".steps").inner_text()
        assert page.locator("svg .stage").count() == 2
        assert page.locator("main img").count() == 0
        fits(page)


def test_running_job_page_shows_first_failure_at_top(
    browser: Any, script: Any, tmp_path: Path
) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    texts = script.read(["1", EVIL, ""], options=Options(on_bad_record="skip"))
    job = texts.map(lambda text: int(text or pipe.read_text()), concurrency=3).start("numbers")
    with opened(browser, script.dashboard()) as page:
        page.get_by_role("link", name="numbers").filter(has_text="2/3, 1 failed").click()
        page.get_by_role("heading", name="2/3, 1 failed").wait_for()
        assert "First failure: ValueError" in page.locator(".card:visible").first.inner_text()
        assert page.locator("main img").count() == 0
        fits(page)
    pipe.write_text("3")
    with pytest.warns(UserWarning, match="1 bad record"):
        assert job.result() == [1, 3]


def test_job_page_explains_idle_slots_with_the_scripts_warning(
    browser: Any, script: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(IdleWatch, "check", lambda _, progress: EVIL * (progress.phase == "map"))
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    job = script.startup([str(pipe)], blocking_map, total, name="straggler")
    with ThreadPoolExecutor(1) as waiter, opened(browser, script.dashboard()) as page:
        result = waiter.submit(job.result)
        try:
            page.get_by_role("link", name="straggler").click()
            page.locator(".balance", has_text=EVIL).wait_for()
            assert "leaves 1 of 2 slots idle" in page.locator(".balance").inner_text()
            assert "depends on the slowest task" in page.locator(".under").inner_text()
            assert "running normally" not in page.locator("main").inner_text()
            assert page.locator("main img").count() == 0
            fits(page)
        finally:
            pipe.write_text("key")
        page.locator(".balance").wait_for(state="hidden")
    assert result.result() == {"key": 0}


def wait_at(number: int, blocked: int, gate: Path) -> int:
    """Return the number. The item ``blocked`` first waits until the file ``gate`` exists."""
    if number == blocked:
        eventually(gate.exists, WAIT_MS / 1000)
    return number


@contextmanager
def running(gate: Path, work: Callable[[], object]) -> Iterator[None]:
    """Run ``work`` in a thread, and open the gate at the end."""
    with ThreadPoolExecutor(1) as thread:
        future = thread.submit(work)
        try:
            yield
        finally:
            gate.touch()
        future.result()


def test_loop_page_blames_slow_item_and_shows_no_running_work_afterwards(
    browser: Any, script: Any, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    function = partial(wait_at, blocked=199, gate=gate)
    with opened(browser, script.dashboard()) as page:
        with running(gate, lambda: list(script.map(function, range(200)))):
            page.get_by_role("link", name="map(wait_at)").click()
            page.locator(".balance", has_text="One slow item holds up the job").wait_for()
            assert "leaves 1 of 2 slots idle" in page.locator(".balance").inner_text()
            assert "depends on the slowest task" in page.locator(".under").inner_text()
            assert page.get_by_text("still running").count() == 1
        page.locator(".title .state.done").wait_for()
        assert not re.search("still running|mapping|stopped", page.locator("main").inner_text())


def test_pool_page_shows_function_and_items(browser: Any, script: Any, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    named = types.FunctionType(wait_at.__code__, globals())
    named.__qualname__ = EVIL
    function = partial(named, blocked=899, gate=gate)
    with script.pool() as pool, opened(browser, script.dashboard()) as page:
        with running(gate, lambda: pool.map(function, range(900), chunksize=100)):
            page.get_by_role("link", name=f"Pool({EVIL})").filter(has_text="800/900").click()
            page.get_by_role("heading", name="800/900").wait_for()
            assert "accepting" not in page.locator(".under").inner_text()
            assert page.locator("main img").count() == 0
            fits(page)
        page.get_by_role("heading", name="900/900").wait_for()
        assert "accepting more items" in page.locator(".under").inner_text()


def test_pipeline_is_unfinished_while_its_last_item_runs(
    browser: Any, script: Any, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    job = script.read(range(60)).map(partial(wait_at, blocked=59, gate=gate)).start("sixty")
    with running(gate, job.result), opened(browser, f"{script.dashboard()}/job/{job.id}") as page:
        page.locator(".balance").wait_for()
        page.get_by_role("heading", name="59/60").wait_for()
        assert not page.title().startswith("100")


def test_job_of_killed_script_is_shown_as_ended(browser: Any, tmp_path: Path) -> None:
    # A killed script cannot delete its temporary folder.
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    code = (
        "import time, map_reduce\n"
        "list(map_reduce.ServerInterface(slots=1, quiet=True).map(time.sleep, [600]))"
    )
    with (
        closing(DashboardServer(ScriptSource(None))) as shown,
        opened(browser, shown.link()) as page,
    ):
        with subprocess.Popen([sys.executable, "-c", code], env=environment) as process:
            try:
                page.get_by_role("link", name="map(sleep)").click()
                page.get_by_text("still running").wait_for()
            finally:
                process.kill()
        page.get_by_text("Its script has ended").wait_for()
        page.reload()
        page.get_by_text("Its script has ended").wait_for()
        assert not re.search("still running|mapping", page.locator("main").inner_text())


def focus_link(page: Any, prefix: str) -> Any:
    """Find and focus a link in one step, because a refresh could replace it in between."""
    find_and_focus = """prefix => {
        const link = document.querySelector(`a[href^="${prefix}"]`);
        link?.focus();
        return link;
    }"""
    return page.wait_for_function(find_and_focus, arg=prefix)


def test_keyboard_focus_follows_link_while_its_job_runs_and_finishes(
    browser: Any, script: Any, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    for blocked in (-1, 0):
        job = script.read([0]).map(partial(wait_at, blocked=blocked, gate=gate)).start("focused")
        if blocked:
            job.result()
    with opened(browser, f"{script.dashboard()}/job/{job.id}") as page:
        with running(gate, job.result):
            link = focus_link(page, "#/compare/")
            page.wait_for_function("link => !link.isConnected", arg=link)
            assert page.locator(":focus").inner_text() == "compare"
            page.get_by_role("link", name="Jobs", exact=True).click()
            page.get_by_role("heading", name="Running").wait_for()
            focus_link(page, f"#/job/{job.id}")
        page.locator("a:focus .state.done").wait_for()


def test_confirming_cancellation_of_finished_job_says_so(
    browser: Any, script: Any, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    job = script.read([0]).map(partial(wait_at, blocked=0, gate=gate)).start("late")
    with opened(browser, f"{script.dashboard()}/job/{job.id}", expected_error="409") as page:
        with running(gate, job.result):
            page.get_by_role("button", name="Cancel job").click()
        page.get_by_role("button", name="Yes, cancel it").click()
        page.get_by_role("alert").filter(has_text="It has already finished").wait_for()
        page.get_by_role("button", name="Close").click()
        page.locator("dialog").wait_for(state="detached")


def busy(number: int, item: str) -> list[tuple[str, int]]:
    """A map function that uses enough CPU time to appear in a profile."""
    print(item)
    until_s = time.process_time() + 0.5
    while time.process_time() < until_s:
        pass
    return [(item, 1)]


def test_script_job_page_shows_printed_output_and_profile(browser: Any, script: Any) -> None:
    named = types.FunctionType(busy.__code__.replace(co_name=EVIL), globals(), "busy")
    # Serve the page as the ``map-reduce dashboard`` command does.
    shown = DashboardServer(ScriptSource(None))
    try:
        with opened(browser, shown.link()) as page:
            page.get_by_role("heading", name="Jobs").wait_for()
            job = script.startup([EVIL], named, total, name="busy", options=Options(profile=True))
            page.get_by_role("link", name="busy").click()
            page.get_by_text("Task output").click()
            page.locator(".prints", has_text=EVIL).wait_for()
            page.locator("svg g", has_text=EVIL).first.wait_for()
            assert page.locator("main img").count() == 0
            fits(page)
            assert job.result() == {EVIL: 1}
    finally:
        shown.close()


def test_failure_is_shown_with_input_record_and_user_code(browser: Any, script: Any) -> None:
    job = script.startup([EVIL, EVIL[:0]], inverse, total)
    with opened(browser, f"{script.dashboard()}/job/{job.id}") as page:
        failure = page.locator(".failure")
        failure.wait_for()
        text = failure.inner_text()
        assert "ZeroDivisionError: division by zero" in text
        assert "at item 1" in text
        assert "return [(item, 1 / len(item.strip()))]" in text
        page.evaluate("Object.defineProperty(navigator, 'clipboard', { value: undefined })")
        page.get_by_role("button", name="Copy").first.click()
        page.get_by_role("button", name="Copied").wait_for()
        assert "map-reduce replay" in page.evaluate("getSelection().toString()")
        fits(page)
    with pytest.raises(ZeroDivisionError):
        job.result()


def test_two_runs_can_be_compared_after_their_results_are_released(
    browser: Any, script: Any
) -> None:
    jobs = [script.startup(["a", "b"] * size, inverse, total, name="twice") for size in (1, 9)]
    for job in jobs:
        job.result()
    with opened(browser, f"{script.dashboard()}/job/{jobs[0].id}") as page:
        page.get_by_role("link", name="compare").click()
        page.locator(".stack .state.done").nth(1).wait_for()
        assert page.get_by_role("heading", name="twice").count() == 2
        fits(page)


def test_login_link_works_in_only_one_browser(browser: Any, script: Any) -> None:
    link = script.dashboard()
    with opened(browser, link) as page:
        page.get_by_role("heading", name="Jobs").wait_for()
        page.get_by_role("button", name="Link").click()
        another = page.get_by_label("The link").input_value()
    with opened(browser, another) as page:
        page.get_by_role("heading", name="Jobs").wait_for()
    context = browser.new_context()
    context.set_default_timeout(WAIT_MS)
    page = context.new_page()
    page.goto(link)
    page.get_by_text("Access link required").wait_for()
    context.close()


def test_job_can_be_searched_and_cancelled_after_confirmation(
    browser: Any, script: Any, tmp_path: Path
) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    script.startup(["a"], inverse, total, name="another").result()
    job = script.startup([str(pipe)], blocking_map, total, name="endless")
    with opened(browser, script.dashboard()) as page:
        page.get_by_role("link", name="another").wait_for()
        page.get_by_label("Find a job").fill("ENDLESS")
        page.get_by_role("link", name="another").wait_for(state="detached")
        page.get_by_role("link", name="endless").click()
        page.get_by_role("heading", name="endless").wait_for()
        page.go_back()
        assert page.get_by_label("Find a job").input_value() == "ENDLESS"
        page.get_by_role("link", name="endless").click()
        page.get_by_role("button", name="Cancel job").click()
        page.get_by_role("button", name="Keep it running").click()
        assert job.is_running
        page.get_by_role("button", name="Cancel job").click()
        page.get_by_role("button", name="Yes, cancel it").click()
        page.get_by_text("The job was cancelled by").wait_for()
        assert page.get_by_role("button", name="Cancel job").count() == 0
    with pytest.raises(JobCancelledError):
        job.result()


def refuse(number: int, item: str) -> list[tuple[str, int]]:
    raise ValueError(f"\x1b[31mred\x1b[0m {item}")


def test_bad_record_table_is_readable_at_all_viewport_widths(browser: Any, script: Any) -> None:
    job = script.startup(["x" * 150] * 30, refuse, total, options=Options(on_bad_record="skip"))
    job.result()
    with opened(browser, f"{script.dashboard()}/job/{job.id}") as page:
        card = page.locator(".card", has_text="30 bad records")
        assert "ValueError: red x" in card.inner_text()
        for width in WIDTHS:
            page.set_viewport_size({"width": width, "height": 800})
            assert card.locator("td").first.bounding_box()["width"] > 250
        for left, key in [(14, "Enter"), (13, "Space")]:
            card.locator(".clipped").first.press(key)
            assert card.locator(".clipped").count() == left


class Changed:
    """Wraps a data source to override values in its responses, or to simulate an outage."""

    def __init__(self, source: Any, **values: Any) -> None:
        self.source, self.values = source, values
        self.is_down = False

    def get_data(self, question: str) -> Any:
        if self.is_down:
            raise ClusterError("no node answers")
        return {**self.source.get_data(question), **self.values}


def test_every_view_shows_cluster_problems_and_marks_stale_data(browser: Any, script: Any) -> None:
    job = script.startup(["a"], inverse, total)
    job.result()
    lost = MissingNode(Address("b.example", 9000), since_s=1e9)
    missing = Finding("nodes", "", "2 of 3 nodes are in the ring; missing: b.example:9000", (lost,))
    health = ClusterHealth((missing,)).as_dict()
    cluster = ClusterSource(script._session, "here")
    source = Changed(cluster, health=health, state="map", master="b.example:9000")
    with closing(DashboardServer(source)) as shown, opened(browser, shown.link()) as page:
        page.locator("#health").wait_for()
        for view, mark in (("ring", "tr"), (f"job/{job.id}", ".trouble"), ("", "#health")):
            page.goto(f"{shown.address}#/{view}")
            page.locator(mark, has_text="b.example:9000").wait_for()
            assert re.match(r"2 of 3 nodes.*since.*2001", page.locator("#health").inner_text())
            assert page.get_by_text("The cluster is healthy").count() == 0
        page.locator(".jobs").first.wait_for()
        source.is_down = True
        page.locator(".stale #problem", has_text="as of").wait_for()
        source.is_down = False
        page.locator(".stale").wait_for(state="detached")


class ManyNodes:
    """A dashboard data source that reports a ring of ``count`` fake nodes."""

    def __init__(self, count: int) -> None:
        generated = (Member(Address(f"10.0.0.{number}", 9000), 1) for number in range(count))
        self.members = sorted(generated, key=lambda member: member.identifier)

    def get_data(self, question: str) -> Any:
        silent = {self.members[0]: f"{self.members[0]} does not answer"}
        return {**large_ring_view(self.members, {}, silent, 5), "where": question}


class WarningNode(ManyNodes):
    """A dashboard data source whose second node has logged a warning."""

    def get_data(self, question: str) -> Any:
        log = ((1e9, "the disk <b>is</b> slow"),)
        node = NodeStatus(self.members[1], 1, 2, 0, 0, 0, (), None, (), "3", "1", log=log)
        return {**large_ring_view(self.members, {node.member: node}, {}, 5), "where": question}


def test_selected_node_shows_recent_warnings_as_plain_text(browser: Any) -> None:
    source = WarningNode(3)
    with closing(DashboardServer(source)) as shown, opened(browser, f"{shown.link()}/ring") as page:
        page.locator("tbody").get_by_role("link", name=str(source.members[1].address)).click()
        page.get_by_text("the disk <b>is</b> slow").wait_for()


def test_large_ring_page_is_searchable_and_has_bounded_element_count(browser: Any) -> None:
    shown = DashboardServer(ManyNodes(200))
    try:
        with opened(browser, f"{shown.link()}/ring") as page:
            page.locator("tbody tr").nth(99).wait_for()
            assert page.locator("tbody tr").count() == 100
            page.get_by_label("Find a node").fill("10.0.0.77")
            page.get_by_role("link", name="10.0.0.77:9000").click()
            page.get_by_role("heading", name="10.0.0.77:9000").wait_for()
            assert page.locator("*").count() < 1000
            circle = page.locator(".over-all")
            middle = circle.bounding_box()["height"] / 2
            circle.hover(position={"x": 20, "y": middle})
            assert ":9000: not queried yet" in page.locator("#tip").inner_text()
            fits(page)
    finally:
        shown.close()


@pytest.mark.real_time("a node that answers late is shown as silent")
def test_ring_page_updates_when_node_dies(browser: Any) -> None:
    with (
        LocalCluster(4) as cluster,
        ServerInterface(str(cluster.nodes[0].address), quiet=True) as server,
        opened(browser, f"{server.dashboard()}/ring") as page,
    ):
        page.get_by_text("The cluster is healthy").wait_for()
        assert page.locator(".node").count() == 4
        page.locator(".node").nth(1).press("Enter")
        page.get_by_role("cell", name="% of the data").wait_for()
        fits(page)
        cluster.nodes[3].process.kill()
        page.locator("#health", has_text=str(cluster.nodes[3].address)).wait_for()
        page.get_by_text("3 nodes up.").wait_for()
        assert page.locator(".node:not(.silent)").count() == 3
        page.get_by_role("link", name="Jobs", exact=True).click()
        page.get_by_text("task slots busy").wait_for()
        for node in cluster.nodes[:3]:
            node.process.kill()
        page.locator(".stale #problem", has_text="as of").wait_for()
