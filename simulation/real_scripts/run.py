"""Runs a round's scripts concurrently, injects their faults, and checks for leaked resources.

Each fault is injected while one of the script's calls is blocked, waiting for a *gate* file. If the
fault terminates the script, the gate never opens, so only the node can stop the call. All waits are
for specific events. The only tight timeout is the 30 s in which the nodes must release a script's
resources.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from map_reduce.client.cluster.jobs import JobInfo
from map_reduce.client.server_interface import ServerInterface
from map_reduce.testing.cluster import ChaosCluster
from simulation.real_scripts import script
from simulation.real_scripts.judge import find_violations, read_log
from simulation.real_scripts.plan import STORIES
from simulation.real_scripts.script import RealScriptPlan

NODES, SLOTS = 3, 3
"""Size of the ring. Slots are scarce, but the blocked calls cannot occupy all of them."""

HELD_S_MAX = 30.0
STEP_S_MAX = 120.0
"""Timeout for a script's next step. A longer wait is a hang, even on a busy machine."""

POLL_S = 0.5
JOBS_LISTED = 1000
OUTPUT_LINES = 15


class BrokenRuleError(Exception):
    """Raised if a script or the nodes do not do something that is required in time."""


def _await_no_problems(list_problems: Callable[[], list[str]], rule: str, timeout_s: float) -> None:
    """Poll until there are no problems, or raise BrokenRuleError with the remaining ones.

    The timeout counts polls instead of reading a clock, so a stalled machine gets more time.
    """
    for _ in range(round(timeout_s / POLL_S)):
        if not list_problems():
            return
        time.sleep(POLL_S)
    if problems := list_problems():
        raise BrokenRuleError(f"{rule}: after {timeout_s:g} s, {'; '.join(problems[:5])}")


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


class ScriptRing:
    """A ring of real nodes for test scripts. All of their temporary files are under ``folder``."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.scratch = folder / "tmp"
        self.scratch.mkdir()
        self.settings = {"TMPDIR": str(self.scratch)}
        self.cluster = ChaosCluster(NODES, seed=seed, slots=SLOTS, settings=self.settings)
        self.node_killed_s = math.inf

    def list_files(self) -> Iterator[Path]:
        """Yield the temporary files of the nodes and scripts, except for the nodes' job history."""
        for folder, _, names in os.walk(self.scratch):
            if Path(folder).name != "history":
                yield from (Path(folder, name) for name in names)

    def play_round(self, plans: list[RealScriptPlan]) -> list[str]:
        """Run these scripts, and return the violations."""
        own_names = {path.name for path in self.list_files()}
        with self.cluster.server() as server, ThreadPoolExecutor(len(plans)) as threads:
            runs = [ScriptRun(plan, self, server) for plan in plans]
            try:
                verdicts = threads.map(ScriptRun.play, runs)
                if any(plan.loses_node for plan in plans):
                    self._restart_node(plans[0])
                violations = [text for texts in verdicts for text in texts]
            finally:
                for run in runs:
                    run.close()
        try:
            _await_no_problems(lambda: self._list_leftovers(own_names), "held", HELD_S_MAX)
        except BrokenRuleError as error:
            violations.append(f"when all scripts had ended: {error}")
        return violations

    def _restart_node(self, plan: RealScriptPlan) -> None:
        """Kill and restart a node soon after the script's first call, sparing the entry node."""
        cluster = self.cluster
        _await_no_problems(
            lambda: [] if read_log(plan) else ["no loop has begun"], "hang", STEP_S_MAX
        )
        time.sleep(cluster.draw.uniform(0.0, 5.0))
        node = cluster.draw.choice(cluster.running[1:])
        cluster.kill(node)
        self.node_killed_s = time.monotonic()
        cluster.restart(node)
        cluster.await_whole()

    def _list_leftovers(self, own_names: set[str]) -> list[str]:
        remains = [f"{path} is left" for path in self.list_files() if path.name not in own_names]
        for member, node in self.cluster.report().nodes.items():
            if node.slots_busy or node.jobs:
                counts = f"{node.slots_busy} busy slots and {len(node.jobs)} jobs"
                remains.append(f"node {member.address} has {counts}")
        return remains


class ScriptRun:
    """Supervises one script's process, from its start to the final checks.

    Args:
        server: a separate client of the same ring, used to inspect and cancel the script's jobs.
    """

    def __init__(self, plan: RealScriptPlan, ring: ScriptRing, server: ServerInterface) -> None:
        self._plan = plan
        self._ring = ring
        self._server = server
        shutil.copyfile(script.__file__, plan.file("py"))
        plan.file("json").write_text(json.dumps(asdict(plan)))
        plan.file("log").touch()
        with plan.file("out").open("wb") as output:
            self._process = subprocess.Popen(
                [sys.executable, plan.file("py"), str(ring.cluster.running[0].address)],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                cwd=plan.file("py").parent,
                env={**os.environ, **ring.settings},
            )

    def play(self) -> list[str]:
        """Run the script's scenario, and return the violations, prefixed with the script's name."""
        plan = self._plan
        violations = []
        try:
            self._inject_fault()
            if STORIES[plan.story].outcome is not None:
                self._await_outcome()
            _await_no_problems(self._list_held, "held", HELD_S_MAX)
            _await_no_problems(self._list_wrong_history, "history", HELD_S_MAX)
            self._let_exit()
        except BrokenRuleError as error:
            violations.append(str(error))
        finally:
            self.close()
        violations += find_violations(plan, read_log(plan), NODES * SLOTS, self._ring.node_killed_s)
        if violations and (lines := plan.file("out").read_text().splitlines()[-OUTPUT_LINES:]):
            violations.append("\n    ".join(["its last output:", *lines]))
        return [f"{plan.file('py').name} ({plan.kind}): {text}" for text in violations]

    def close(self) -> None:
        """Kill the script if it is still running. This method is idempotent."""
        with self._process:
            self._process.kill()

    def _inject_fault(self) -> None:
        plan, process = self._plan, self._process
        if plan.story not in ("terminated", "killed", "stopped", "frozen", "asleep", "cancelled"):
            # In the other scenarios, the script needs no intervention.
            return
        self._await_step(plan.file("held").exists, "hang", f"call {plan.held} has not begun")
        self._await_step(self._list_jobs, "history", "its loop is not in the list of jobs")
        self._await_step(self._list_workers, "held", "this suite has not found its workers")
        self._await_step(self._list_files, "held", "this suite has not found its files")
        if plan.story == "cancelled":
            self._server.attach(self._list_jobs()[0].id).cancel()
        elif plan.story in ("terminated", "killed"):
            process.send_signal(signal.SIGKILL if plan.story == "killed" else signal.SIGTERM)
            self._await_exit()
        else:
            process.send_signal(signal.SIGUSR1 if plan.story == "asleep" else signal.SIGSTOP)
            if plan.story == "asleep":
                _await_no_problems(self._list_held, "held", HELD_S_MAX)
            time.sleep(plan.stopped_s)
            process.send_signal(signal.SIGCONT)
            plan.file("gate").touch()

    def _await_step(self, has_happened: Callable[[], object], rule: str, problem: str) -> None:
        def list_problems() -> list[str]:
            if self._process.poll() is not None:
                raise BrokenRuleError(f"answer: it has exited with {self._process.returncode}")
            return [] if has_happened() else [problem]

        _await_no_problems(list_problems, rule, STEP_S_MAX)

    def _await_outcome(self) -> None:
        def has_outcome() -> bool:
            return "\noutcome " in self._plan.file("log").read_text()

        if self._plan.burst or self._plan.opens_gate:
            self._await_step(has_outcome, "waited", "a result that the loop depends on is not out")
        else:
            self._await_step(has_outcome, "hang", "its loops are not over")

    def _await_exit(self) -> None:
        try:
            self._process.wait(STEP_S_MAX)
        except subprocess.TimeoutExpired:
            raise BrokenRuleError(f"hang: it has not exited after {STEP_S_MAX:g} s") from None

    def _let_exit(self) -> None:
        if self._process.returncode is None and self._process.stdin is not None:
            self._process.stdin.close()
            self._await_exit()
            if self._process.returncode:
                raise BrokenRuleError(f"answer: it has exited with {self._process.returncode}")

    def _list_held(self) -> list[str]:
        workers = [f"worker {pid} runs" for pid in self._list_workers()]
        return [*workers, *(f"{path} is left" for path in self._list_files())]

    def _list_workers(self) -> list[int]:
        pids = {event.pid for event in read_log(self._plan) if event.name == "begin"}
        return sorted(filter(_is_alive, pids))

    def _list_files(self) -> list[Path]:
        """Return the temporary files that contain the script's function.

        Other leaked files are detected at the end of the round.
        """
        found = []
        for path in self._ring.list_files():
            # The file might have been deleted, or might be a socket.
            with suppress(OSError), path.open("rb") as file:
                if self._plan.path.encode() in file.read(1 << 16):
                    found.append(path)
        return found

    def _is_own(self, job: JobInfo) -> bool:
        return job.title.endswith(f"({self._plan.file('py').name})")

    def _list_jobs(self) -> list[JobInfo]:
        return [*filter(self._is_own, self._server.jobs())]

    def _list_wrong_history(self) -> list[str]:
        plan = self._plan
        phases = sorted(job.phase for job in self._server.history(JOBS_LISTED) if self._is_own(job))
        expected = [STORIES[plan.story].phase] * plan.loops
        if (plan.story, plan.kind) == ("cancelled", "executor") and "done" in phases:
            # The executor's later calls form a new job.
            expected.append("done")
        if plan.loses_node and STORIES[plan.story].outcome is None and not phases:
            # The killed node was the only one that knew about the loop.
            return []
        return [] if phases == expected else [f"its entries are {phases}, not {expected}"]
