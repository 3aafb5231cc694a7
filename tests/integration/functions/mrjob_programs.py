"""Typical mrjob programs, used as test inputs."""

from __future__ import annotations

import os
import re

from map_reduce.mrjob import MRJob, MRStep
from map_reduce.mrjob.compat import jobconf_from_env
from map_reduce.mrjob.protocol import JSONValueProtocol, RawProtocol, RawValueProtocol

WORD = re.compile(r"[\w']+")


class WordCount(MRJob):
    def mapper(self, _, line):
        for word in WORD.findall(line):
            yield word.lower(), 1

    def combiner(self, word, counts):
        yield word, sum(counts)

    def reducer(self, word, counts):
        yield word, sum(counts)


class LinesOfFiles(MRJob):
    """Counts the lines of each file in memory. ``mapper_init`` looks up the file name."""

    def mapper_init(self):
        self.file = os.path.basename(jobconf_from_env("mapreduce.map.input.file"))
        self.lines = 0

    def mapper(self, _, line):
        self.lines += 1

    def mapper_final(self):
        yield self.file, self.lines

    def reducer(self, file, counts):
        yield file, sum(counts)


class MostUsedWord(MRJob):
    """A two-step job with a command-line option, an uploaded file and an output protocol."""

    FILES = ("stop_words.txt",)
    OUTPUT_PROTOCOL = JSONValueProtocol

    def configure_args(self):
        super().configure_args()
        self.add_passthru_arg("--shortest", type=int, default=1)
        self.add_file_arg("--stop-words")

    def load_args(self, args):
        super().load_args(args)
        self.shortest = self.options.shortest

    def mapper_init(self):
        with open(self.options.stop_words or "stop_words.txt") as file:
            self.stop_words = set(file.read().split())

    def mapper_words(self, _, line):
        for word in WORD.findall(line):
            if word not in self.stop_words and len(word) >= self.shortest:
                yield word, 1

    def reducer_count(self, word, counts):
        yield None, (sum(counts), word)

    def reducer_max(self, _, pairs):
        yield max(pairs)

    def steps(self):
        return [
            MRStep(
                mapper_init=self.mapper_init, mapper=self.mapper_words, reducer=self.reducer_count
            ),
            MRStep(reducer=self.reducer_max),
        ]


class Shares(MRJob):
    """Relies on the order of values: the total comes first."""

    SORT_VALUES = True

    def mapper(self, _, line):
        name, count = line.split()
        yield "all", ("A", int(count))
        yield "all", ("B", name, int(count))

    def reducer(self, _, values):
        total = 0
        for kind, *rest in values:
            if kind == "A":
                total += rest[0]
            else:
                yield rest[0], rest[1] / total


class Grep(MRJob):
    def configure_args(self):
        super().configure_args()
        self.add_passthru_arg("-e", "--expression", required=True)

    def mapper_cmd(self):
        return f"grep -e {self.options.expression} || test $? = 1"


class Filtered(WordCount):
    def mapper_pre_filter(self):
        return "grep -v b"

    def reducer_pre_filter(self):
        return "grep -v c"


class Commands(MRJob):
    def mapper_cmd(self):
        return "tr ' ' '\\n'"

    def combiner_cmd(self):
        return "cat"

    def reducer_cmd(self):
        return "uniq -c"


class Sizes(MRJob):
    """Reports file sizes with ``mapper_raw``, which receives whole files."""

    def mapper_raw(self, path, uri):
        yield os.path.basename(uri), os.path.getsize(path)


class LastReducer(MRJob):
    """Needs a single reducer."""

    JOBCONF = {"mapreduce.job.reduces": 1}  # noqa: RUF012  typical of mrjob programs

    def reducer_init(self):
        self.keys = 0

    def mapper(self, _, line):
        yield line, 1

    def reducer(self, key, values):
        self.keys += 1

    def reducer_final(self):
        yield "keys", self.keys


class Lines(MRJob):
    """Counts lines. The internal protocol drops keys, so the reducer is called only once."""

    OUTPUT_PROTOCOL = RawProtocol
    INTERNAL_PROTOCOL = RawValueProtocol

    def mapper(self, _, line):
        yield None, line

    def reducer(self, _, lines):
        yield "lines", str(len([*lines]))


class Fails(MRJob):
    def mapper(self, _, line):
        yield line, 1 / len(line)
