"""Hides the thread that qemu has in each process, because the fork server refuses to fork if it
sees a second thread. ``scripts/suites/arm64`` installs this file into its Python for arm64."""

import os

_listdir = os.listdir


def listdir(path=None):
    names = _listdir(path)
    if path == "/proc/self/task":
        del names[1]  # Threads are listed in creation order.
    return names


os.listdir = listdir
os.supports_fd.add(listdir)
