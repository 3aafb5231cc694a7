"""A module's log handlers get each record once, with the settings that the script gave them."""

import importlib
from pathlib import Path

from map_reduce import ServerInterface

Path("audit.py").write_text("""
import logging

SECRETS = []

class Hiding(logging.Formatter):
    def format(self, record):
        return " ".join("***" if word in SECRETS else word for word in record.getMessage().split())

class Batching(logging.Handler):
    lines = []

    def emit(self, record):
        self.lines.append(self.format(record))
        if len(self.lines) == 3:
            with open("audit.log", "a") as file:
                print(*self.lines, file=file)
            self.lines.clear()

log = logging.getLogger("audit")
log.addHandler(Batching())
log.handlers[0].setFormatter(Hiding())

def sign_in(user):
    log.warning("%s says sesame", user)
""")
importlib.invalidate_caches()
audit = importlib.import_module("audit")
audit.SECRETS.append("sesame")

Path("audit.log").write_text("")
with ServerInterface("embedded", slots=1, quiet=True) as server:
    list(server.map(audit.sign_in, "abcdef"))
print(*sorted(Path("audit.log").read_text().split()))
