"""Loops with a cache pay once for each item, also across an upgrade."""

import random
from pathlib import Path

from map_reduce import Cache, Options, ServerInterface

CACHED = Options(cache=True)


class Settings(Options):
    model: str = "small"


class NamedSettings(Options, kw_only=True):
    model: str = "small"


def ask(question, suffix=""):
    with open("calls.log", "a") as calls:
        calls.write("x")
    return {"answer": (question, suffix)}


async def ask_async(question):
    return ask(question)


def ask_or_refuse(question):
    if question.endswith("7"):
        raise ValueError(question)
    return ask(question)


def list_questions(topic):
    return [f"{topic} {number}" for number in range(20)]


def show_loop(case, function, *inputs, options=CACHED, **limits):
    calls = Path("calls.log")
    calls.write_text("")
    print(case, *server.map(function, *inputs, options=options, **limits))
    print(case, "paid calls:", len(calls.read_text()))


with ServerInterface("embedded", slots=1, quiet=True) as server:
    show_loop("plain", ask, list_questions("plain"))
    show_loop("retry", ask, list_questions("retry"), retry=2)
    show_loop("one more item", ask, ["new", *list_questions("retry")], retry=2)
    show_loop("two inputs", ask, list_questions("two"), "?!" * 10, concurrency=2)
    show_loop("equal items", ask, ["same", "other"] * 10, dedupe=True)
    show_loop("async", ask_async, list_questions("async"), concurrency=2)
    show_loop("generator", ask, ({"text": text} for text in list_questions("dicts")))
    show_loop("generator, retry", ask, ([text, text] for text in list_questions("lists")), retry=2)
    for version in "1", "2":
        versioned = Options(cache=Cache(version=version))
        show_loop(f"version {version}", ask, list_questions("version"), options=versioned, retry=2)
    skipping = Options(cache=True, on_bad_record="skip")
    show_loop("refusals", ask_or_refuse, list_questions("skip"), options=skipping, concurrency=2)
    seeded = Options(cache=True, seed=3)
    show_loop("seed", lambda number: ask(number, random.random()), range(5), options=seeded)
    held = CACHED, Settings(model="large"), NamedSettings(model="large")
    show_loop("held options", lambda number: ask(held[number].seed), range(3))
