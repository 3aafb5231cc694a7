"""Starts, feeds and ends worker processes, and keeps those that have no attempt at present.

A process belongs to one thread at a time: that of its slot, or while it has no attempt, that of the
reserve. The reserve hands it over with the pool's lock held.

A worker process belongs to one job. So changes that a job's functions make in their process (a
class attribute, an imported module, the decimal context, a signal handler) reach no other job, and
need not be undone. There are three kinds of processes in the reserve::

    clean      forked in advance and ready, for new jobs
    of a job   has loaded a job's functions, and gets its next attempts
    leaving    will be ended: its job is over, or it must not be used again

A slot takes a process when it gets an attempt of another job, and returns it when it has no more
attempts of that job. A thread of this module starts and ends processes, so no slot waits for that.
Only if memory is nearly used up, a slot ends processes that have no work before it starts another.

**Processes are forked from a template.** A new interpreter needs about 50 ms of processor time to
import what a worker needs. A fork of one that has done so needs 2 ms, and shares its memory. So a
pool starts one interpreter, the template, which only imports and then forks on request. It has one
thread and never runs user code, so its forks are as good as new. Its own code is in
``workers/child/forkserver.py``.

Each worker process has a *handle*: a socket between the template, its parent, and its slot. So
slots never wait for one another::

    pool ── fork, with the worker's descriptors ──▶ template         (one socket for all)
    slot ◀── born 4711 ── template                                   (the handle)
    slot ◀── ended -9 ── template      it ended by itself, or was killed
    slot ── kill ──▶ template          also by closing the handle

Only the template signals and reaps its workers, and it signals none that it has reaped. So it never
uses a process number that the kernel has given to another process.

If the template ends, nothing hangs: the kernel closes the handles, and all descriptors on their way
to it. Its workers continue, and end with their node or when their slot closes the handle. Only
their exit status is unknown then.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from map_reduce.util.descriptors import signal_at_end
from map_reduce.util.lazy import Log
from map_reduce.util.machine import MemoryRoom, memory_of
from map_reduce.workers.interpreter import HAS_TEMPLATES, Beginning, inherited, start_interpreter
from map_reduce.workers.launch import (
    BORN,
    ENDED,
    FORK,
    GREEDY,
    KILL,
    ORDERS_BYTES_MAX,
    SAID_BYTES_MAX,
    SERVING,
    Launch,
    Process,
    exit_in_words,
    signal_group,
)
from map_reduce.workers.protocol import (
    Imported,
    JobKey,
)
from map_reduce.workers.sockets import (
    Socket,
    message_pair,
    send_descriptors,
)

BIRTH_WAIT_S = 20.0

IMPORT_WAIT_S = 600.0
"""How long a process can take to start while its template still imports packages."""

ERROR_BYTES_MAX = 2000


class Template:
    """One template process. Safe to use from many threads.

    Args:
        packages: modules that it imports first.
        variables: environment variables that it sets before; None: those of this process, all.

    Raises:
        OSError: the process cannot be started.
    """

    def __init__(
        self,
        launch: Launch,
        begun: Beginning | None = None,
        packages: Sequence[str] = (),
        variables: Mapping[str, str | None] | None = None,
    ) -> None:
        origin, environment, as_user = inherited(), launch.environment(), launch.as_user()
        if packages and variables is None:
            environment = {**os.environ, **environment}
        self._packages = frozenset(packages)
        self._installed = _installed_at() if packages else ()
        if begun is not None and not begun.is_like(environment, as_user):
            begun.end()
            begun = None
        self._process = begun or Beginning(origin, environment, as_user)
        self._requests = self._process.requests
        self._lock = threading.Lock()
        self.users = 0
        """How many of its worker processes are still in use. Its pool counts them."""
        with contextlib.suppress(OSError):  # it has ended, and its status will show that
            told = msgspec.json.encode(variables or {}).decode()
            orders = "\n".join(launch.arguments()), told, " ".join(packages)
            self._requests.send("\0".join(orders).encode()[:ORDERS_BYTES_MAX])

    def is_fresh(self) -> bool:
        """Whether an interpreter started now would inherit the same state, and import the same
        packages."""
        if self._packages and self._installed != _installed_at():
            return False
        return self._process.origin == inherited()

    def has(self, names: Iterable[str]) -> bool:
        """Whether it begins with these modules."""
        return self._packages.issuperset(names)

    @property
    def is_importing(self) -> bool:
        """Whether it still imports packages."""
        return bool(self._packages) and self.status is None and not self.is_serving

    @property
    def pid(self) -> int:
        return self._process.process.pid

    @property
    def is_serving(self) -> bool:
        """Whether it is ready to fork."""
        with self._lock:
            if not self._process.said:
                with contextlib.suppress(OSError):
                    self._process.said = self._requests.recv(SAID_BYTES_MAX)
            return self._process.said == SERVING

    @property
    def status(self) -> int | None:
        """Its exit status if it has ended, else None."""
        with self._lock:
            return self._process.process.poll()

    def ends(self) -> bool:
        """Wait for its end, which has begun. False if that takes too long."""
        with self._lock:
            return self._process.await_end()

    def fork(self, connection: int, lifeline: int, errors: int) -> Forked:
        """Request a worker process with these descriptors. It starts some time later.

        Raises:
            OSError: the template has ended, or has too many requests.
        """
        handle, theirs = message_pair()
        with contextlib.ExitStack() as undo, contextlib.closing(theirs):
            undo.callback(handle.close)
            given = [theirs.fileno(), connection, lifeline, errors]
            send_descriptors(self._requests, FORK, given)
            undo.pop_all()
        return Forked(self, handle)

    def last_words(self) -> str:
        """The end of its error output."""
        errors = self._process.errors
        start = max(0, os.fstat(errors).st_size - ERROR_BYTES_MAX)
        data = os.pread(errors, ERROR_BYTES_MAX, start)
        return data.decode("utf-8", "replace").strip()

    def end(self) -> None:
        """Kill and reap the template. All its workers must have been released."""
        with self._lock:
            self._process.end()

    def disown(self) -> None:
        """Close the files that this process holds for it."""
        self._process.disown()


def _installed_at() -> tuple[int, ...]:
    """When a package was last installed, updated or removed, in each folder that has some."""
    from map_reduce.pickling.objects import install_folders  # late: few jobs need packages

    folders = sorted(filter(os.path.isdir, install_folders()))
    return tuple(os.stat(folder).st_mtime_ns for folder in folders)


class Forked:
    """A worker process requested from a template (a :class:`.Process`). Used by one thread."""

    def __init__(self, template: Template, handle: Socket) -> None:
        self._template = template
        self._handle = handle
        handle.setblocking(False)
        self._asked_s = time.monotonic()
        self._pid = 0
        self._status: int | None = None
        self.greedy: tuple[int, ...] = ()
        self._lost = False  # the template has ended, or has closed the handle

    @property
    def pid(self) -> int:
        self._hear()
        return self._pid

    def note_ready(self) -> None:
        # The template can end while it has paused the worker (``execution/shuffle/memory.py``).
        if pid := self.pid:
            with contextlib.suppress(ProcessLookupError):  # the worker has just ended
                signal_at_end(self._handle.fileno(), signal.SIGCONT, -pid)

    @property
    def template(self) -> Template:
        return self._template

    @property
    def is_overdue(self) -> bool:
        """Whether the template has not forked it for too long, even if it still runs."""
        wait_s = IMPORT_WAIT_S if self._template.is_importing else BIRTH_WAIT_S
        return not self.pid and time.monotonic() - self._asked_s > wait_s

    def has_ended(self, within_s: float) -> bool:
        self._await_end(within_s)
        return self._status is not None

    def kill(self) -> None:
        with contextlib.suppress(OSError):  # the worker or the template has ended
            self._handle.send(KILL)

    def reap(self, within_s: float) -> int | None:
        # A template that is not ready yet will find the handle closed and fork nothing. It says
        # that it is ready before it looks, and "kill" was sent before this question.
        if self._template.is_serving:
            self._await_end(within_s)
        return self._status

    def close(self) -> None:
        self._handle.close()

    def _await_end(self, within_s: float) -> None:
        deadline_s = time.monotonic() + within_s
        poller = select.poll()
        poller.register(self._handle, select.POLLIN)
        self._hear()
        while self._status is None and not self._lost:
            left_s = deadline_s - time.monotonic()
            if left_s <= 0 or not poller.poll(1000 * left_s):
                return
            self._hear()

    def _hear(self) -> None:
        """Read the template's messages about this worker."""
        while not self._lost:
            try:
                said = self._handle.recv(SAID_BYTES_MAX)
            except BlockingIOError:
                return
            except OSError:  # closed at either end
                said = b""
            if said.startswith(BORN):
                self._pid = int(said[1:])
            elif said.startswith(GREEDY):
                self.greedy = tuple(map(int, said[1:].split()))
            elif said.startswith(ENDED):
                self._status = int(said[1:])
            else:
                self._lost = True


class Interpreter:
    """A worker process with its own interpreter.

    Raises:
        OSError: the process cannot be started.
    """

    def __init__(self, launch: Launch, connection: int, lifeline: int, errors: Any) -> None:
        self.greedy: tuple[int, ...] = ()
        self._reaping = threading.Lock()
        self._origin = inherited()
        self._popen = start_interpreter(
            "worker",
            (connection, lifeline),
            errors,
            launch.environment(),
            launch.arguments(),
            launch.as_user(),
        )

    def is_fresh(self) -> bool:
        """Whether an interpreter started now would inherit the same state."""
        return self._origin == inherited()

    @property
    def pid(self) -> int:
        return self._popen.pid

    def note_ready(self) -> None:
        pass

    def has_ended(self, within_s: float) -> bool:
        """Whether the process ends within this time. It is not reaped."""
        deadline_s = time.monotonic() + within_s
        while not self._is_zombie():
            if time.monotonic() > deadline_s:
                return False
            time.sleep(0.005)
        return True

    def _is_zombie(self) -> bool:
        if not hasattr(os, "waitid"):  # macOS before Python 3.13: reaped at once
            return self._popen.poll() is not None
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOWAIT | os.WNOHANG) is not None

    def kill(self) -> None:
        self.signal(signal.SIGKILL)

    def signal(self, number: int) -> None:
        with self._reaping:  # until then, its number belongs to it and its group
            if self._popen.returncode is None:
                signal_group(self.pid, number)

    def end_for_memory(self, used_mb: int, limit_mb: int) -> None:
        self.greedy = used_mb, limit_mb
        self.kill()

    def reap(self, within_s: float) -> int | None:
        # A process that the kernel cannot end now (it waits for a dead file server) is left alone;
        # subprocess reaps it later.
        if not self.has_ended(within_s):
            return None
        with self._reaping:
            return self._popen.wait()

    def close(self) -> None:
        pass


# ----------------------------------------------------------------------
# Starting a pool's worker processes: forks of a template, or new interpreters.
#
# A fork is much cheaper. So workers are forks as long as these are as good as new: while the
# environment, the import path, the working folder, standard output and standard error are still
# those with which the template was started. If one of them has changed (a script can set a variable
# between two jobs), another template is started, and the old one ends with its last worker.
#
# If jobs need the same packages again and again, another template imports these, and the processes
# of such jobs are its forks (``workers/child/forkserver.py``). A node has few of these templates,
# in a part of its memory: those that were used last. If the import takes seconds, as for torch, the
# workers of a script's first job wait for such a template: otherwise each would import the same.
#
# A template can end before it has forked anything, or report other threads (for example because a
# ``.pth`` file imports a library that starts some). Then templates are impossible here, and every
# further worker of this pool gets its own interpreter.


log = Log(__name__)

AHEAD_MAX = 3
"""How many templates with packages a node can have."""

AHEAD_SHARE = 4
"""Their part of the memory is at most one in so many."""

KINDS_MAX = 32
"""For how many kinds of imports a node remembers what jobs have imported."""


class _Ahead:
    """What jobs with the same imports have needed, and the templates that begin with it."""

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
        """Start the template, since workers will be wanted soon. Use the interpreter that has
        begun, if it was started with the same settings."""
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
        from map_reduce.workers.memory_limits import Warden  # late: templates are the rule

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
        """The template that begins with what such jobs need. Call with the lock held."""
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
        """Whether a process started now for this job would have the same surroundings.

        They are compared once for each job. That takes several system calls, and each of them waits
        if another thread of the script holds the interpreter's lock."""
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
