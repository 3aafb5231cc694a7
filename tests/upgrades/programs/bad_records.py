"""A bad record is listed, its call gives no items, and good records stay."""

from map_reduce import Options, ServerInterface, counter, reducers
from map_reduce.errors import BadRecordsError

LINES = ["1 2", "3 x 4", "5", "6 7 y", "z", "8 0"]
SKIP = Options(on_bad_record="skip")
parsed = counter("parsed")


def parse(line):
    return [int(word) for word in line.split()]


def to_pairs(_, line):
    for word in line.split():
        yield int(word), 1
    parsed.add()


def show_run(case, run):
    result = run.result()
    print(case, sorted(result.items()) if hasattr(result, "items") else result, dict(run.counters))
    skipped = [repr((bad.number, bad.record, bad.error)) for bad in run.bad_records()]
    print(case, "has skipped", run.skipped_total, *sorted(skipped))


with ServerInterface("embedded", slots=1, quiet=True) as server:
    lines = server.read(LINES, options=SKIP)
    words = server.read(" ".join(LINES).split(), options=SKIP)
    show_run("in flat_map", lines.flat_map(parse).start())
    show_run("in a step", words.map(int).start())
    show_run("before a shuffle", words.map(int).sort(reverse=True).start())
    show_run("in a batch", words.map_batches(lambda batch: [*map(int, batch)]).start())
    show_run("map", server.startup(LINES, to_pairs, reducers.sum, options=SKIP))
    show_run("reduce", server.startup(LINES, to_pairs, lambda key, _: 1 / key, options=SKIP))
    print("loop", *server.map(lambda line: sum(parse(line)), LINES, options=SKIP))

    for rule in "fail", "skip:2", "skip:3":
        limited = server.read(LINES, options=Options(on_bad_record=rule))
        try:
            print(rule, limited.flat_map(parse).count())
        except BadRecordsError:
            print(rule, "too many bad records")
        except ValueError:
            print(rule, "the function's own error")
