"""The quick rows of a small file reach one worker, so the file of its set-up has them all.

Depends on real time: a stall of 0.1 s makes a row look slow, and other workers then get rows.
"""

from pathlib import Path

from map_reduce import Files, ServerInterface, per_worker


@per_worker
def log():
    with open("log.txt", "w", buffering=1) as file:
        yield file


def note(line):
    sum(range(5000))
    print(line, file=log())


Path("numbers.txt").write_text("".join(f"{number}\n" for number in range(20_000)))
with ServerInterface("embedded", slots=3, quiet=True) as server:
    server.read(Files("numbers.txt")).map(note).collect()
print(Path("log.txt").read_text() == Path("numbers.txt").read_text())
