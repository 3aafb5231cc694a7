"""The functions of ``real.py`` as sleeps, which stand for one large GPU and 16 processors.

The library and the ``DataLoader`` are real, and so are the bytes that they move. All sleeps are
``SLOWDOWN`` times too long, so that two processors can keep up, and the rates are multiplied by it.
The contenders' own CPU time therefore counts only a tenth.

The times of decoding and tokenizing are measured. The GPU's times are assumed.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy

from inference.data import TOKENS_MAX

SLOWDOWN = 10
PROCESSORS = 16

DECODE_MS, STACK_MS, TOKENIZE_MS = 3.4, 0.02, 0.22
"""A processor's time for each item."""

COPY_MS = 0.012
"""The time for copying an image to the GPU, unless its memory is pinned."""

LAUNCH_MS = {"images": 4.0, "texts": 2.5}
"""The time in which Python queues the kernels of a batch."""

IMAGE_MS, TOKEN_MS = 0.06, 0.035 / TOKENS_MAX
"""The GPU's time for an image, and for a token, even if it is padding."""

VECTOR_SIZES = {"images": 2048, "texts": 384}


def _sleep(milliseconds: float) -> None:
    time.sleep(milliseconds * SLOWDOWN / 1000)


def decode(path: str) -> Any:
    _sleep(DECODE_MS)
    return numpy.full((224, 224, 3), int(Path(path).stem) % 251, "uint8")


def tokenize(texts: list[str], _folder: Path) -> list[list[int]]:
    _sleep(TOKENIZE_MS * len(texts))
    return [[len(text)] * min(text.count(" ") + 3, TOKENS_MAX) for text in texts]


def stack(images: list[Any]) -> Any:
    _sleep(STACK_MS * len(images))
    return numpy.stack(images)


class Model:
    """A queue of kernels, which runs while its caller continues."""

    def __init__(self, work: str, _device: str, _folder: Path) -> None:
        self._work = work
        self._idle_at_s = 0.0

    def launch(self, batch: Any) -> Callable[[], Any]:
        # Only a DataLoader passes tensors, and it pins them.
        if self._work == "images" and isinstance(batch, numpy.ndarray):
            _sleep(COPY_MS * len(batch))
        rows = numpy.asarray(batch).reshape(len(batch), -1)
        busy_ms = IMAGE_MS * len(rows) if self._work == "images" else TOKEN_MS * rows.size
        due_s = max(self._idle_at_s, time.monotonic()) + busy_ms * SLOWDOWN / 1000
        self._idle_at_s = due_s
        vectors = rows[:, :1].astype("float32").repeat(VECTOR_SIZES[self._work], axis=1)
        _sleep(LAUNCH_MS[self._work])

        def wait() -> Any:
            time.sleep(max(0.0, due_s - time.monotonic()))
            return vectors

        return wait
