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
``workers/template_process.py``.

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
import functools
import math
import os
import resource
import select
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from map_reduce.errors import ProtocolError
from map_reduce.util.fs import remove, unnamed_file
from map_reduce.util.lazy import Log
from map_reduce.util.machine import MemoryRoom, is_crowded, memory_of, signal_at_end
from map_reduce.workers.beginning import (
    HAS_TEMPLATES,
    Beginning,
    inherited,
    start_interpreter,
)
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
    greedy_in_words,
    signal_group,
)
from map_reduce.workers.port import (
    Assignment,
    FromWorker,
    Imported,
    JobKey,
    Ready,
    Recall,
    Recalled,
    ToWorker,
    daemon_side,
    framed,
)
from map_reduce.workers.printing import OutputReader, stdout_in
from map_reduce.workers.sockets import (
    Socket,
    message_pair,
    send_descriptors,
    stream_pair,
    until_hangup,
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
        # The template can end while it has paused the worker (``memory.py``).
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
            "process",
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
# of such jobs are its forks (``workers/template_process.py``). A node has few of these templates,
# in a part of its memory: those that were used last. If the import takes seconds, as for torch, the
# workers of a script's first job wait for such a template: otherwise each would import the same.
#
# A template can end before it has forked anything, or report other threads (for example because a
# ``.pth`` file imports a library that starts some). Then templates are impossible here, and every
# further worker of this pool gets its own interpreter.


_log = Log(__name__)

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
        """Start a process that runs ``workers/process.py`` with these descriptors, for a job with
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
        from map_reduce.workers.memory import Warden  # late: templates are the rule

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
            _log.info("packages are not imported ahead: %s", coming.last_words())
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
        from map_reduce.workers.memory import memory_of_machine  # late: seldom needed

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
                _log.warning("the template process %s", exit_in_words(status))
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
        _log.warning(
            "worker processes start without a template, which is slower: the template %s: %s",
            how,
            why,
        )
        self._retire(template)


# ------------------------------------------------------------------ one worker process


END_WAIT_S = 0.5
REAP_WAIT_S = 5.0
HOW_IS_UNKNOWN = "ended; its exit status is unknown, because its parent process has ended too"


class Child:
    """One worker process.

    Raises:
        OSError: the process cannot be started.
    """

    def __init__(self, births: Births, imports: bytes = b"") -> None:
        self.job: JobKey | None = None
        """The job whose functions it runs: that of its first attempt."""
        self.is_over = False
        """Whether that job is over. Guarded by the pool's lock."""
        self.idle_since_s = 0.0
        self.ready = False
        self.attempts = 0
        self.brisk = False  # whether the last attempt was short
        self.recalling = False
        """Whether it was asked to give back an attempt, and its answer has not been read."""
        self.said: deque[FromWorker] = deque()
        self.closed = False
        """Whether the process has closed its end of the connection. It has ended, or is lost."""
        self.killed = False
        """Whether another party ended it by SIGKILL: the kernel, when memory ran out, or a user."""
        self._births = births
        self._folder: Path | None = None
        self._fault = ""
        self._reader = daemon_side()
        self._outgoing = bytearray()
        with contextlib.ExitStack() as undo, contextlib.ExitStack() as given:
            self._written = undo.enter_context(unnamed_file(births.launch.scratch))
            self.socket, theirs = stream_pair()
            undo.callback(self.socket.close)
            given.callback(theirs.close)
            lifeline, self._lifeline = os.pipe()
            given.callback(os.close, lifeline)
            undo.callback(os.close, self._lifeline)
            given_to_it = theirs.fileno(), lifeline, self._written.fileno()
            self._process = births.start(*given_to_it, imports)
            undo.pop_all()
        self.socket.setblocking(False)
        self.output = OutputReader(self._written.fileno())

    @property
    def pid(self) -> int:
        """The process number; 0 if it has none yet."""
        return self._process.pid

    @property
    def awaits_packages(self) -> bool:
        """Whether it starts only when packages are imported."""
        return isinstance(self._process, Forked) and self._process.template.is_importing

    def is_fresh_for(self, job: JobKey) -> bool:
        """Whether a process started now for the job would have the same surroundings."""
        return self._births.is_fresh(self._process, job)

    def is_of(self, job_id: str) -> bool:
        return self.job is not None and self.job.job_id == job_id

    def folder_for(self, task: Assignment) -> Path:
        """The process's own folder, named by its first attempt. Creating a folder for each attempt
        would take longer than a small attempt itself."""
        if self._folder is None:
            launch = self._births.launch
            folder = task.folder(launch.scratch)
            folder.mkdir()
            self._folder = folder
            self.output.create_stdout(folder)
            if launch.user is not None:
                launch.user.give(stdout_in(folder))
                launch.user.give(folder)
        return self._folder

    # -------------------------------------------------------------- messages

    def send(self, message: ToWorker) -> None:
        """Send as much as possible at once. :meth:`pump` sends the rest.

        Raises:
            ProtocolError: the message is too long.
        """
        self._outgoing += framed(message)
        self.recalling = self.recalling or isinstance(message, Recall)
        self._send_more()

    @property
    def sending(self) -> bool:
        """Whether a part of the messages still waits for room in the socket."""
        return bool(self._outgoing)

    def pump(self) -> bool:
        """Send and receive as much as possible without waiting. Returns whether anything was
        received.

        Messages are added to ``said``, except Ready, which sets the attribute of that name, and
        Imported, which is for the next template. If a process sends an invalid message, it is
        treated as if it had closed its connection.
        """
        self._send_more()
        try:
            if not self._reader.receive(self.socket):
                self.closed = True
                self._fault = "closed its connection to the node, and was stopped"
            messages = list(self._reader.messages())
        except BlockingIOError:
            return False
        except ProtocolError as error:
            self.closed = True
            self._fault = f"sent an invalid message, and was stopped: {error}"
            return False
        for message in messages:
            if isinstance(message, Ready):
                self.ready = True
                self.output.skip()
                self._process.note_ready()
            elif isinstance(message, Imported):
                if self.job is not None:
                    self._births.learn(self.job, message)
            else:
                self.said.append(message)
        return True

    def is_there(self) -> bool:
        """Whether an idle process can still take an attempt, as far as is known."""
        while not self.closed and self.pump():
            pass
        while self.said:  # at most the answer to a question during its last attempt
            if isinstance(self.said.popleft(), Recalled):
                self.recalling = False
        return not self.closed

    def _send_more(self) -> None:
        try:
            while self._outgoing:
                del self._outgoing[: self.socket.send(self._outgoing)]
        except BlockingIOError:
            return
        except ConnectionError:
            # Its last messages still have to be received, and then its end.
            self._outgoing.clear()

    # -------------------------------------------------------------- ending

    def kill(self) -> None:
        """Kill the process and its group. :meth:`end` must still be called."""
        self._process.kill()

    def end(self) -> str:
        """Kill and reap the process and its group, delete its attempts' files, and close its
        descriptors.

        Returns how it has ended, in words.
        """
        process = self._process
        by_itself = self.closed and process.has_ended(END_WAIT_S)
        process.kill()
        os.close(self._lifeline)
        status = process.reap(REAP_WAIT_S)
        if status is None and process.pid:
            self._await_hangup()
        self._births.let_go(process)
        self.socket.close()
        self._written.close()
        self.output.close()
        if self._folder is not None:
            remove(self._folder)
        if by_itself and status is not None:
            self.killed = status == -signal.SIGKILL
            if process.greedy:
                return greedy_in_words(*process.greedy)
            return exit_in_words(status)
        if self.closed and status is None:
            return HOW_IS_UNKNOWN
        return self._fault or "stopped by its node"

    def _await_hangup(self) -> None:
        """Wait until the process closes its end of the connection, as its exit is not reported."""
        with contextlib.suppress(OSError):  # also if it takes too long
            deque(until_hangup(self.socket, END_WAIT_S), maxlen=0)

    def disown(self) -> None:
        """In a forked copy of this process: close all connections to the worker process. If it
        still runs when its node has ended, it then kills itself."""
        self.socket.close()
        os.close(self._lifeline)
        self._written.close()
        self.output.close()
        self._process.close()

    def first_words(self) -> str:
        """The end of its output before it was ready."""
        self._written.seek(0)
        return self._written.read()[-ERROR_BYTES_MAX:].decode("utf-8", "replace").strip()


# ------------------------------------------------------------------ the reserve


OF_JOBS_MAX = 8
"""For each slot, how many processes can wait for more attempts of their jobs. The one that has
waited longest is ended first."""

OF_JOBS_SMALL_NODE_MAX = 96
"""A node with few slots keeps up to this many, so that dozens of long jobs can take turns."""

DESCRIPTORS_PER_IDLE_PROCESS = 20
"""A process needs five of its node's descriptors, and idle ones can use a quarter of them."""

CROWDED_LOOK_S = 0.2
"""How often to check, while processes wait for attempts of their jobs, whether there is enough
memory left for them."""

IDLE_S_MAX = 60.0
"""How long a process waits for its job. The job may be over without this node knowing it."""

REST_S = 0.05
"""After a clean process was taken, the next one is started this much later. So the job has the
processors for itself, and a short script is over by then."""

SOON_S = 1.0
"""If two are taken within this time, more jobs will probably follow: the next starts at once. But
not while several slots are at work and none is free: it would only slow them down."""

BREATH_S = 0.005
"""After a slot has returned a process, the next one is started this much later. The client has its
answer by then, and a script may be over. If several slots were at work and none was free, the pause
is ``REST_S``: their job probably has more for them."""


def idle_processes_max(slots: int) -> int:
    """How many processes can wait for more attempts of their jobs."""
    descriptors, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    affordable = descriptors // DESCRIPTORS_PER_IDLE_PROCESS
    return max(OF_JOBS_MAX * slots, min(OF_JOBS_SMALL_NODE_MAX, affordable))


class Reserve:
    """Processes without an attempt. Call methods with the pool's lock, unless they say otherwise.

    Args:
        lock: the pool's lock.
        slots: how many processes can run attempts at the same time.
        clean: how many processes to have ready from the start. Later there are as many as were in
            use at the same time.
    """

    def __init__(self, births: Births, lock: threading.Lock, *, slots: int, clean: int) -> None:
        self._births = births
        self._changed = threading.Condition(lock)
        self._arrived = threading.Condition(lock)  # a clean one has come, or will not come
        self._slots = slots
        self._of_jobs_max = idle_processes_max(slots)
        self._clean: list[Child] = []
        self._of_jobs: list[Child] = []  # sorted: the longest wait first
        self._leaving: list[Child] = []
        self._in_use: set[Child] = set()
        self._clean_wanted = clean
        self._coming = 0  # clean ones that the thread is about to start
        self._refill_s = 0.0  # when to start clean ones if some are missing
        self._taken_s = -math.inf  # when the last clean one was taken
        self._closing = False
        self._thread = threading.Thread(target=self._run, name="map-reduce-reserve", daemon=True)
        self._thread.start()

    # -------------------------------------------------------------- for slots

    def take(self, job: JobKey) -> Child | None:
        """Take a process for an attempt of this job: one of the job's own, else a clean one, else
        None. A clean one may still be starting, or have failed to start."""
        child = self._take_own(job)
        if child is None and not self._births.has_packages(job.imports):
            child = self._take_clean(job)
        if child is not None:
            self._hand_out(child, job)
        return child

    def start(self, job: JobKey) -> Child:
        """Start a process for an attempt of this job, or take one that is being started: another
        would have to wait for it. Call without the lock.

        Raises:
            OSError: the process cannot be started.
        """
        with self._arrived:
            self._arrived.wait_for(lambda: self._clean or not self._coming)
            if (child := self.take(job)) is not None:
                return child
        self._make_room()
        child = Child(self._births, job.imports)
        with self._changed:
            self._hand_out(child, job)
        return child

    def give_back(self, child: Child) -> None:
        """Take a process back that has no attempt at present. Its job may have more."""
        if child.is_over:
            self.discard(child)
            return
        self.has_ended(child)
        child.idle_since_s = time.monotonic()
        self._of_jobs.append(child)
        if len(self._of_jobs) > self._of_jobs_max:
            self._leaving.append(self._of_jobs.pop(0))

    def discard(self, child: Child) -> None:
        """Take a process back that must not be used again."""
        self.has_ended(child)
        self._leaving.append(child)

    def has_ended(self, child: Child) -> None:
        """Note that a slot has no process any more."""
        pause_s = REST_S if self._is_full() else BREATH_S
        self._in_use.discard(child)
        self._refill_s = max(self._refill_s, time.monotonic() + pause_s)
        self._changed.notify()

    # -------------------------------------------------------------- for the pool

    def expect(self, processes: int) -> None:
        """Prepare for this many processes in use soon."""
        self._clean_wanted = max(self._clean_wanted, processes)
        self._refill_s = 0.0
        self._changed.notify()

    def end_job(self, job_id: str) -> None:
        """End the processes of a job that is over. Those in use end when they are given back."""
        for child in self._in_use:
            child.is_over = child.is_over or child.is_of(job_id)
        over = [child for child in self._of_jobs if child.is_of(job_id)]
        if over:
            self._of_jobs = [child for child in self._of_jobs if child not in over]
            self._leaving += over
            self._changed.notify()

    def close(self) -> None:
        """End all waiting processes, and the thread. Call without the lock."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        self._thread.join()

    def disown(self) -> None:
        """Release the processes in a forked copy of this process. Another thread may have held the
        lock."""
        for child in (*self._clean, *self._of_jobs, *self._leaving, *self._in_use):
            child.disown()

    # -------------------------------------------------------------- choosing a process

    def _take_own(self, job: JobKey) -> Child | None:
        for child in reversed(self._of_jobs):
            if child.job == job:
                self._of_jobs.remove(child)
                if child.is_there():
                    return child
                self._has_gone(child)
                return self._take_own(job)
        return None

    def _take_clean(self, job: JobKey) -> Child | None:
        while self._clean:
            child = self._clean.pop(0)  # the one most likely to be ready
            if not child.is_fresh_for(job):
                self._leaving.append(child)
            elif child.is_there() or not child.ready:
                return child
            else:
                self._has_gone(child)
        return None

    def _has_gone(self, child: Child) -> None:
        _log.warning("worker process %d ended while it waited for work", child.pid)
        self._leaving.append(child)

    def _hand_out(self, child: Child, job: JobKey) -> None:
        self._in_use.add(child)
        self._clean_wanted = max(self._clean_wanted, len(self._in_use))
        if child.job is None:
            child.job = job
            now_s = time.monotonic()
            rest_s = REST_S if now_s - self._taken_s > SOON_S else 0.0
            self._taken_s, self._refill_s = now_s, now_s + rest_s
            self._changed.notify()

    # -------------------------------------------------------------- the thread

    @functools.cached_property
    def _room(self) -> MemoryRoom:
        return MemoryRoom()

    def _make_room(self) -> None:
        """While little memory is left, end processes without work: those that wait for their jobs
        first, the longest wait before others. Call without the lock."""
        while (self._of_jobs or self._clean) and is_crowded(self._room):
            with self._changed:
                waiting = self._of_jobs or self._clean
                leaving = waiting[:1]
                del waiting[:1]
            for child in leaving:
                child.kill()
                child.end()

    def _has_rested(self) -> bool:
        """Whether a process has waited for its job for a moment. Looking at the memory takes
        longer than a short script has left then."""
        waiting = self._of_jobs[:1]
        return bool(waiting) and time.monotonic() - waiting[0].idle_since_s >= CROWDED_LOOK_S

    def _run(self) -> None:
        closing = False
        while not closing:
            if self._has_rested():
                self._make_room()
            with self._changed:
                if not (self._closing or self._leaving):
                    self._changed.wait(self._pause_s())
                closing = self._closing
                leaving = self._take_leaving()
                if not closing and time.monotonic() >= self._refill_at_s():
                    self._coming = max(0, self._clean_wanted - len(self._clean))
                    self._refill_s = math.inf
            try:
                for child in leaving:
                    child.kill()
                self._start_clean()
            finally:
                with self._arrived:
                    self._coming = 0
                    self._arrived.notify_all()
            for child in leaving:
                child.end()

    def _pause_s(self) -> float | None:
        """Seconds until there is something to do; None: until another thread notifies this one."""
        until_s = min(self._refill_at_s(), self._idle_until_s())
        pause_s = max(0.0, until_s - time.monotonic())
        if self._of_jobs:
            return min(CROWDED_LOOK_S, pause_s)
        return None if pause_s == math.inf else pause_s

    def _refill_at_s(self) -> float:
        """When to start clean processes if some are missing."""
        return math.inf if self._is_full() else self._refill_s

    def _is_full(self) -> bool:
        """Whether several slots are at work, and none is free."""
        return len(self._in_use) >= max(2, self._slots)

    def _idle_until_s(self) -> float:
        """When the next process will have waited too long for its job."""
        return self._of_jobs[0].idle_since_s + IDLE_S_MAX if self._of_jobs else math.inf

    def _take_leaving(self) -> list[Child]:
        leaving, self._leaving = self._leaving, []
        if self._closing:
            leaving += self._clean + self._of_jobs
            self._clean, self._of_jobs = [], []
        while self._idle_until_s() <= time.monotonic():
            leaving.append(self._of_jobs.pop(0))
        return leaving

    def _start_clean(self) -> None:
        while self._coming:
            if self._in_use and is_crowded(self._room):
                return
            try:
                child = Child(self._births)
            except OSError as error:  # an attempt that cannot start one reports it
                _log.info("no spare worker process could be started: %s", error)
                return
            with self._arrived:
                self._clean.append(child)
                self._coming -= 1
                self._arrived.notify_all()
