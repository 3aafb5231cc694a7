"""The script's handler gets each log record of a function once, with its fields and its error."""

import contextvars
import logging
from pathlib import Path

from map_reduce import Options, ServerInterface, reducers

LOG_FILE = Path("shop.log")
log = logging.getLogger("shop")
customer = contextvars.ContextVar("customer", default="nobody")


def add_customer(record):
    record.customer = customer.get()
    return True


def ship(order):
    customer.set(f"customer of {order}")
    log.debug("below the level")
    log.info("shipping %s", order, extra={"depot": "north"})
    for _ in range(2):
        log.getChild("scales").warning("weighing")
    try:
        return int(order)
    except ValueError:
        log.exception("no number")
        return 0


def show_log(case, results):
    print(case, list(results))
    # The indented lines of a traceback have paths, which differ between runs.
    for line in sorted(LOG_FILE.read_text().splitlines()):
        if line.startswith(("shop", "ValueError")):
            print(case, line)
    LOG_FILE.write_text("")


layout = "%(name)s %(levelname)s %(funcName)s:%(lineno)d %(customer)s %(depot)s %(message)s"
handler = logging.FileHandler(LOG_FILE)
handler.setFormatter(logging.Formatter(layout, defaults={"depot": "-"}))
handler.addFilter(add_customer)
log.addHandler(handler)
log.setLevel(logging.INFO)

orders = ["1", "2", "2", "three"]
with ServerInterface("embedded", slots=1, quiet=True) as server:
    show_log("loop", server.map(ship, orders))
    show_log("calls", server.map(ship, orders, concurrency=2))
    show_log("pipeline", server.read(orders).map(ship))
    skipping = server.read(orders, options=Options(on_bad_record="skip"))
    show_log("skipping", skipping.map(lambda order: 1 / ship(order)))
    job = server.startup(orders, lambda _, order: [("total", ship(order))], reducers.sum)
    show_log("job", job.result().items())
    log.setLevel(logging.ERROR)
    show_log("errors only", server.map(ship, orders))
