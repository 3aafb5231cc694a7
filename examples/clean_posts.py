"""Clean JSON lines: preview the first posts, then save all of them in their original order.

Run this from the root of the repository:
python examples/clean_posts.py
"""

from map_reduce import JsonLines, ServerInterface

posts = ServerInterface().read(JsonLines("examples/sample.jsonl"))
cleaned = posts.assign(text=lambda p: " ".join(p["text"].split())).filter(lambda p: p["text"])
print(*cleaned.take(3), sep="\n")
cleaned.save("cleaned", mode="overwrite")
