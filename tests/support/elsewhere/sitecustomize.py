"""Makes Linux look like macOS. Python runs this file at startup if it is on PYTHONPATH.

It removes the Linux-only attributes of ``os``, ``socket`` and other modules, hides ``/proc``, and
sets ``sys.platform`` to "darwin". Standard modules that detect the platform at import time are
imported first. So is psutil, which supports macOS and is therefore still allowed to read ``/proc``.
"""

import asyncio
import concurrent.futures
import ctypes
import fcntl
import logging
import mmap
import multiprocessing.connection
import multiprocessing.util
import os
import platform
import resource
import select
import selectors
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
import types
import uuid
from typing import Any

import psutil

IMPORTED_FIRST = (
    asyncio,
    concurrent,
    ctypes,
    logging,
    multiprocessing,
    platform,
    selectors,
    shutil,
    subprocess,
    tempfile,
    uuid,
)
LINUX_ONLY = {
    os: "memfd_create waitid sched_getaffinity sched_setaffinity posix_fallocate fdatasync "
    "pidfd_open copy_file_range eventfd splice pipe2 setresuid setresgid getrandom "
    "posix_fadvise O_TMPFILE O_PATH",
    fcntl: "F_SETLEASE F_GETLEASE F_SETSIG F_SETPIPE_SZ F_GETPIPE_SZ F_ADD_SEALS",
    mmap: "MADV_HUGEPAGE MAP_POPULATE",
    psutil.Process: "rlimit cpu_affinity cpu_num ionice io_counters memory_maps",
    socket: "SOCK_CLOEXEC SOCK_NONBLOCK MSG_CMSG_CLOEXEC SO_PEERCRED TCP_USER_TIMEOUT TCP_INFO "
    "TCP_QUICKACK TCP_DEFER_ACCEPT TCP_KEEPIDLE",
    select: "epoll",
    time: "CLOCK_BOOTTIME",
    resource: "prlimit",
    signal: "pidfd_send_signal SIGPWR SIGSTKFLT",
}
EVENTS = ("open", "os.listdir", "os.scandir")
stat, setrlimit, getrusage = os.stat, resource.setrlimit, resource.getrusage


def is_called_by_psutil() -> bool:
    frame = sys._getframe()
    # A worker wraps ``open`` to record the files of cached functions.
    wrappers = __file__, "/pickling/file_calls.py"
    while (name := frame.f_code.co_filename).endswith(wrappers) or name.startswith("<frozen"):
        frame = frame.f_back
    return frame.f_globals.get("__package__") == "psutil"


def audit(event: str, arguments: tuple[object, ...]) -> None:
    if event in EVENTS and str(arguments[0]).startswith("/proc") and not is_called_by_psutil():
        raise FileNotFoundError(2, "No such file or directory", arguments[0])


def stat_without_proc(path: Any, **options: Any) -> os.stat_result:
    audit("open", (path,))  # os.stat raises no audit event
    return stat(path, **options)


def setrlimit_without_memory(kind: int, limits: tuple[int, int]) -> None:
    if kind not in (resource.RLIMIT_AS, resource.RLIMIT_DATA):
        setrlimit(kind, limits)


def getrusage_in_bytes(who: int) -> resource.struct_rusage:
    usage = getrusage(who)
    return resource.struct_rusage((*usage[:2], usage.ru_maxrss * 1024, *usage[3:]))


sysconfig.get_config_vars()
for module, names in LINUX_ONLY.items():
    for name in names.split():
        if hasattr(module, name):
            delattr(module, name)
tempfile._O_TMPFILE_WORKS = False
os.stat = stat_without_proc
resource.setrlimit, resource.getrusage = setrlimit_without_memory, getrusage_in_bytes
sys.modules["_scproxy"] = proxies = types.ModuleType("_scproxy")  # urllib imports it on a Mac
proxies._get_proxies = dict
proxies._get_proxy_settings = lambda: {"exclude_simple": False}
sys.addaudithook(audit)
sys.platform = "darwin"
