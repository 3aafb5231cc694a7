"""Decides how each worker process starts: from which fork server, or as a new interpreter.

A fork is much cheaper. So workers are forks as long as these are as good as new: while the
environment, the import path, the working folder, standard output and standard error are still
those with which the template was started. If one of them has changed (a script can set a variable
between two jobs), another template is started, and the old one ends with its last worker.

If jobs need the same packages again and again, another template imports these, and the processes
of such jobs are its forks (``workers/child/preload.py``). A node has few of these templates,
in a part of its memory: those that were used last. If the import takes seconds, as for torch, the
workers of a script's first job wait for such a template: otherwise each would import the same.

A template can end before it has forked anything, or report other threads (for example because a
``.pth`` file imports a library that starts some). Then templates are impossible here, and every
further worker of this pool gets its own interpreter.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Sequence

from map_reduce.util.lazy import Log
from map_reduce.util.machine import MemoryRoom, memory_of
from map_reduce.workers.exit_status import exit_in_words
from map_reduce.workers.frames import Imported
from map_reduce.workers.interpreter import HAS_TEMPLATES, Beginning
from map_reduce.workers.launch import Launch
from map_reduce.workers.pool.forkserver_client import Forked, Template
from map_reduce.workers.pool.interpreter_process import Interpreter
from map_reduce.workers.process import Process
from map_reduce.workers.protocol import JobKey

log = Log(__name__)

AHEAD_MAX = 3
"""How many templates with packages a node can have."""

AHEAD_SHARE = 4
"""Their part of the memory is at most one in so many."""

KINDS_MAX = 32
"""For how many kinds of imports a node remembers what jobs have imported."""


class _Ahead:
    """The modules that jobs with the same imports have needed, and the fork servers that preload them."""

    def __init__(self) -> None:
        self.importers: dict[str, str] = {}
        """Modules, each with the first job that has imported it."""
        self.again: dict[str, None] = {}
        """Those that another job has imported, too."""
        self.template: Template | None = None
        self.coming: Template | None = None
        """It still imports them, and will replace the other."""
        self.is_possible = True

    def templates(self) -> list[Template]:
        return [one for one in (self.template, self.coming) if one is not None]


def _is_installed(name: str) -> bool:
    """Whether the script has imported this module from an installed package."""
    from map_reduce.pickling.objects import is_own  # late: few jobs import that much

    return name in sys.modules and not is_own(sys.modules.get(name.partition(".")[0]))


def _loaded_parts(packages: Sequence[str]) -> list[str]:
    """The modules of these packages that this process has imported."""
    return [name for name in [*sys.modules] if name.partition(".")[0] in packages]


class Births:
    """Starts worker processes, and releases them. Safe to use from many threads.

    Args:
        of_script: whether all jobs are those of this process.
    """

    def __init__(self, launch: Launch, *, of_script: bool = False) -> None:
        self.launch = launch
        self._of_script = of_script
        self._ahead: dict[bytes, _Ahead] = {}  # by the jobs' imports; the one used last is last
        self._lock = threading.Lock()
        self._template: Template | None = None  # from which the next worker is forked
        self._fresh_for: JobKey | None = None  # the job for which it was last found fresh
        self._former: set[Template] = set()  # which still have workers
        self._possible = HAS_TEMPLATES
        self._interpreters: set[Interpreter] = set()
        self._closed = threading.Event()
        self._watch: threading.Thread | None = None

    def prepare(self, begun: Beginning | None = None) -> None:
        """Start the fork server, since workers will be needed soon. Use the prestarted interpreter if it has the same settings."""
        with self._lock, contextlib.suppress(OSError):  # reported when a worker is wanted
            self._usable(begun)

    def start(self, connection: int, lifeline: int, errors: int, imports: bytes = b"") -> Process:
        """Start a process that runs ``workers/child/worker.py`` with these descriptors, for a job with
        these imports.

        Raises:
            OSError: the process cannot be started.
        """
        with self._lock:
            while (template := self._with_packages(imports) or self._usable()) is not None:
                try:
                    forked = template.fork(connection, lifeline, errors)
                except ConnectionError:  # it has just ended
                    if not template.ends():
                        break
                except OSError:  # it has too many requests
                    break
                else:
                    template.users += 1
                    return forked
        interpreter = Interpreter(self.launch, connection, lifeline, errors)
        with self._lock:
            self._interpreters.add(interpreter)
            if self._watch is None:
                self._watch = threading.Thread(
                    target=self._watch_memory, name="map-reduce-memory", daemon=True
                )
                self._watch.start()
        return interpreter

    def _watch_memory(self) -> None:
        """Do for interpreters what a template does for its forks."""
        from map_reduce.workers.oom_guard import Warden  # late: templates are the rule

        warden = Warden(MemoryRoom())
        while (wait_s := warden.wait_s) is not None and not self._closed.wait(wait_s):
            with self._lock:
                living = [*self._interpreters]
            warden.look(living)

    def learn(self, job: JobKey, told: Imported) -> None:
        """Note that a job has imported these modules, which took long. If another job with the same
        imports has done so before, start a template that begins with them."""
        if not (self._of_script or job.imports):
            return
        names = [*filter(_is_installed, told.names)] if self._of_script else told.names
        with self._lock:
            ahead = self._ahead.setdefault(job.imports, _Ahead())
            again = [
                one for one in names if ahead.importers.setdefault(one, job.job_id) != job.job_id
            ]
            ahead.again.update(dict.fromkeys(again))
            is_there = ahead.coming is not None or (ahead.template and ahead.template.has(again))
            if again and not is_there and ahead.is_possible and self._possible:
                variables = None if self._of_script else told.variables
                with contextlib.suppress(OSError):  # workers import the packages themselves
                    ahead.coming = Template(self.launch, None, [*ahead.again], variables)
            self._make_room()

    def has_packages(self, imports: bytes) -> bool:
        """Whether a process for a job with these imports begins with packages, unlike those that
        were started for any job."""
        if not imports:
            return False
        with self._lock:
            return self._with_packages(imports) is not None

    def _with_packages(self, imports: bytes) -> Template | None:
        """Return the fork server that has preloaded what such jobs need. Call with the lock held."""
        if self._of_script and imports and imports not in self._ahead:
            self._ahead[imports] = _Ahead()
            self._ahead[imports].again = dict.fromkeys(_loaded_parts(imports.decode().split()))
        if (ahead := self._ahead.get(imports)) is None:
            return None
        self._ahead[imports] = self._ahead.pop(imports)
        coming, template = ahead.coming, ahead.template
        if coming is not None and coming.status is not None:
            log.info("packages are not imported ahead: %s", coming.last_words())
            ahead.coming, ahead.is_possible = None, False
            coming.end()
        elif coming is not None and coming.is_serving:
            ahead.coming, ahead.template = None, coming
            if template is not None:
                self._retire(template)
            self._make_room()
        template = ahead.template
        if template is not None and (template.status is not None or not template.is_fresh()):
            self._retire(template)
        if not (self._of_script and imports and ahead.is_possible and self._possible):
            return ahead.template
        if ahead.template is None and ahead.coming is None:
            ahead.coming = Template(self.launch, None, [*ahead.again])
        return ahead.template or ahead.coming  # which forks when it has imported them

    def _make_room(self) -> None:
        """End the templates with packages that were not used for longest, if there are too many or
        they take too much memory. Call with the lock held."""
        if self._of_script:
            return
        from map_reduce.execution.shuffle.memory import memory_of_machine  # late: seldom needed

        while len(self._ahead) > KINDS_MAX:
            oldest = next(iter(self._ahead))
            self._end_ahead(self._ahead[oldest])
            del self._ahead[oldest]
        while holders := [one for one in self._ahead.values() if one.templates()]:
            used = [memory_of(template.pid) for one in holders for template in one.templates()]
            is_too_much = sum(used) > memory_of_machine() // AHEAD_SHARE
            if not is_too_much and len(used) <= AHEAD_MAX:
                return
            holders[0].is_possible = len(holders) > 1  # else it is too large by itself
            self._end_ahead(holders[0])

    def _end_ahead(self, ahead: _Ahead) -> None:
        for template in ahead.templates():
            self._retire(template)

    def is_fresh(self, process: Process, job: JobKey) -> bool:
        """Whether a process started now for this job would inherit the same state.

        They are compared once for each job. That takes several system calls, and each of them waits
        if another thread of the script holds the interpreter's lock.
        """
        if isinstance(process, Forked):
            template = process.template
            if self._ahead:
                with self._lock:
                    if (better := self._with_packages(b"")) is not None:
                        return template is better
            if template is not self._template:
                return False
            if job != self._fresh_for and not template.is_fresh():
                return False
            self._fresh_for = job
            return True
        return isinstance(process, Interpreter) and process.is_fresh()

    def let_go(self, process: Process) -> None:
        """Release a process that has ended, or whose end is not awaited."""
        if isinstance(process, Forked):
            template, overdue = process.template, process.is_overdue
            with self._lock:
                template.users -= 1
                if overdue and template not in self._former:  # for example because it is suspended
                    self._retire(template)
                elif template in self._former and not template.users:
                    self._former.discard(template)
                    template.end()
        elif isinstance(process, Interpreter):
            with self._lock:
                self._interpreters.discard(process)
        process.close()

    def close(self) -> None:
        """End the templates. All workers must have been released."""
        with self._lock:
            self._possible = False
            for template in self._templates():
                template.end()
            self._template = None
            self._ahead.clear()
            self._former.clear()
        self._closed.set()
        if self._watch is not None:
            self._watch.join()

    def disown(self) -> None:
        """Release the templates in a fork of this process, where the lock may be held for ever."""
        for template in self._templates():
            template.disown()

    def _templates(self) -> list[Template]:
        of_packages = [template for one in self._ahead.values() for template in one.templates()]
        general = [] if self._template is None else [self._template]
        return [*general, *of_packages, *self._former]

    def _usable(self, begun: Beginning | None = None) -> Template | None:
        """The template to fork from, or None if there can be none. Call with the lock held."""
        template = self._template
        if template is not None and (status := template.status) is not None:
            if status >= 0 or not template.is_serving:
                self._give_up(template, status)
            else:  # it was killed from outside
                log.warning("the template process %s", exit_in_words(status))
                self._retire(template)
        elif template is not None and not template.is_fresh():
            self._retire(template)
        if self._template is None and self._possible:
            self._template = Template(self.launch, begun)
        return self._template

    def _retire(self, template: Template) -> None:
        """Start no more processes from this template."""
        if template is self._template:
            self._template = None
        for ahead in self._ahead.values():
            if template is ahead.template:
                ahead.template = None
            elif template is ahead.coming:
                ahead.coming = None
        if template.users:
            self._former.add(template)
        else:
            template.end()

    def _give_up(self, template: Template, status: int) -> None:
        self._possible = False
        how, why = exit_in_words(status), template.last_words()
        log.warning(
            "worker processes start without a template, which is slower: the template %s: %s",
            how,
            why,
        )
        self._retire(template)
