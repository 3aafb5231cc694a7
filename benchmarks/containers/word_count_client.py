"""The client of the fault table: count the words of a file on a cluster.

python benchmarks/run.py containers/word_count_client FILE

It prints the job's id as soon as there is one, and at the end a digest of the result.
"""

from __future__ import annotations

import json
import sys

from lib import measure, words
from map_reduce.client.server_interface import ServerInterface
from map_reduce.files import Files


def main(path: str) -> None:
    with ServerInterface(progress=False) as server:
        job = server.startup(Files(path), words.map, words.reduce, combine=words.reduce)
        print(json.dumps({"job": job.id}), flush=True)
        measure.report(job.result())


if __name__ == "__main__":
    main(sys.argv[1])
