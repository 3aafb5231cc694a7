"""Mistakes that checkers report before a job runs."""

from map_reduce import Csv, Files, Options, ServerInterface, WholeFiles, maps, reducers

server = ServerInterface()
lines = ["a b", "b"]


def words(number: int, line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split()]


def total(word: str, counts: list[int]) -> int:
    return sum(counts)


def one_argument(line: str) -> list[tuple[str, int]]:
    return [(line, 1)]


def no_pairs(number: int, line: str) -> str:
    return line


async def coroutine(number: int, line: str) -> int:
    return 1


def join(word: str, texts: list[str]) -> str:
    return " ".join(texts)


def by_number(number: int, counts: list[int]) -> int:
    return sum(counts)


def cities(number: int, row: dict[str, str]) -> list[tuple[str, int]]:
    return [(row["city"], 1)]


server.startup(lines, one_argument, total)  # wrong
server.startup(lines, no_pairs, total)  # wrong
server.startup(lines, coroutine, total)  # wrong
server.startup(lines, words, join)  # wrong
server.startup(lines, words, by_number)  # wrong
server.startup(lines, maps.words, join)  # wrong
server.startup(lines, words, reducers.summ)  # wrong
server.startup(lines, words, reducers.top)  # wrong
server.startup(lines, words, total, sorted=True)  # wrong
Options(on_bad_records="skip:1")  # wrong

server.startup([1, 2], words, total)  # wrong
server.startup(lines, cities, total)  # wrong
server.startup("a.csv", cities, total)  # wrong
server.startup(Files("a.csv"), cities, total)  # wrong
server.startup(Csv("a.csv"), words, total)  # wrong
server.startup(Csv("a.csv", header=False), cities, total)  # wrong
server.startup(WholeFiles("a.txt"), words, total)  # wrong
server.startup(7, words, total)  # wrong

job = server.startup(lines, words, total)
server.startup(job, words, total)  # wrong
job.result()["a"].upper()  # wrong
job.result()[0]  # wrong
list(job)  # wrong
server.map(len, lines, orderd=False)  # wrong
