"""Remove near-duplicate posts with MinHash, then find the remaining posts' keywords with TF-IDF.

Run this from the root of the repository:
python examples/keywords.py
"""

from hashlib import sha1
from math import log

from map_reduce import JsonLines, ServerInterface


def bands(post: tuple[int, list[str]]) -> list[tuple[int, tuple[bytes, ...]]]:
    """Return the post's eight MinHash bands. Similar posts probably share at least one band."""
    lowest = [min(sha1(f"{n} {word}".encode()).digest() for word in post[1]) for n in range(32)]
    return [(post[0], tuple(lowest[n : n + 4])) for n in range(0, 32, 4)]


rows = ServerInterface().read(JsonLines("examples/sample.jsonl"))
posts = rows.map(lambda row: (row["id"], row["text"].lower().split())).filter(lambda post: post[1])

# A post is (id, words). It counts as a duplicate if it shares a band with an earlier post.
copies = posts.flat_map(bands).group_by(1).flat_map(lambda group: group[1][1:])
kept = posts.join(copies, on=0, how="anti")
total = kept.count()

# A term is (id, word, frequency in that post). Words that occur in few posts score higher.
terms = kept.flat_map(lambda p: [(p[0], word, p[1].count(word) / len(p[1])) for word in set(p[1])])
counted = terms.join(terms.count_by(1), left_on=1, right_on=0)
scores = counted.map(lambda pair: (round(pair[0][2] * log(total / pair[1][1]), 3), *pair[0][:2]))
print(f"{total} posts; the best (score, id, word):", *scores.top(3), sep="\n")
