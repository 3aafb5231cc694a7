"""Makes Linux look like macOS to Python, which runs this file at its start if it is on PYTHONPATH.

It removes what ``os``, ``socket`` and other modules have only on Linux, hides ``/proc``, and sets
``sys.platform`` to "darwin". Modules of the standard library that look at the system when they are
imported are imported first.
"""

import asyncio
import concurrent.futures
import ctypes
import logging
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
import uuid
from typing import Any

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
    "pidfd_open copy_file_range eventfd splice pipe2 setresuid setresgid getrandom",
    socket: "SOCK_CLOEXEC SOCK_NONBLOCK MSG_CMSG_CLOEXEC SO_PEERCRED TCP_USER_TIMEOUT TCP_INFO "
    "TCP_QUICKACK TCP_DEFER_ACCEPT TCP_KEEPIDLE",
    select: "epoll",
    time: "CLOCK_BOOTTIME",
    resource: "prlimit",
    signal: "pidfd_send_signal SIGPWR SIGSTKFLT",
}
EVENTS = ("open", "os.listdir", "os.scandir")
stat = os.stat


def look(event: str, arguments: tuple[object, ...]) -> None:
    if event in EVENTS and str(arguments[0]).startswith("/proc"):
        raise FileNotFoundError(2, "No such file or directory", arguments[0])


def stat_without_proc(path: Any, **options: Any) -> os.stat_result:
    look("open", (path,))  # os.stat raises no audit event
    return stat(path, **options)


sysconfig.get_config_vars()
for module, names in LINUX_ONLY.items():
    for name in names.split():
        if hasattr(module, name):
            delattr(module, name)
os.stat = stat_without_proc
sys.addaudithook(look)
sys.platform = "darwin"
