"""A bad record is called once, and an item that a loop has withdrawn is not called."""

from pathlib import Path

from map_reduce import Options, ServerInterface

SKIP = Options(on_bad_record="skip")
REJECTS = Path("rejects.log")


def parse(word):
    if not word.isdigit():
        with REJECTS.open("a") as rejects:
            rejects.write(word)
    return int(word)


REJECTS.write_text("")
with ServerInterface("embedded", slots=1, quiet=True) as server:
    print("loop", *server.map(parse, [*"1a2b"], options=SKIP))
    print("pipeline", *server.read([*"1c2d"], options=SKIP).map(parse))
    print("rejects", *sorted(REJECTS.read_text()))

    todo = [*range(200)]
    total = 0
    for number in server.map(abs, todo, dedupe=True, concurrency=1):
        total += number
        del todo[100:]
    print("withdrawn items", total)
