"""The steps that all contenders of the inference benchmark share."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy

from inference import modelled, real
from inference.data import TOKENS_MAX
from inference.events import record_event
from lib.measure import processors

BATCH_SIZES = {"images": 64, "texts": 256}

WINDOW = 4096
"""Number of texts that are sorted by length together."""


@dataclass(frozen=True)
class Workload:
    """One run of a contender.

    Attributes:
        by_length: whether texts of similar length share a batch.
    """

    work: str
    device: str
    source: Path
    target: Path
    by_length: bool

    @property
    def functions(self) -> ModuleType:
        return modelled if self.device == "modelled" else real

    @property
    def workers(self) -> int:
        return modelled.PROCESSORS if self.device == "modelled" else processors()

    @property
    def window(self) -> int:
        """The number of items that a worker prepares at a time."""
        return WINDOW if self.by_length else BATCH_SIZES[self.work]

    def load_model(self) -> real.Model:
        model: real.Model = self.functions.Model(self.work, self.device, self.source.parent)
        return model

    def decode(self, path: str) -> Any:
        record_event()
        return self.functions.decode(path)

    def batch_texts(self, texts: list[str]) -> list[tuple[list[int], Any]]:
        """Return padded batches with about equal numbers of tokens, and their texts' indexes."""
        record_event()
        tokens = self.functions.tokenize(texts, self.source.parent)
        order = sorted(range(len(texts)), key=lambda at: -len(tokens[at]))
        batches = []
        while order:
            # A multiple of 8 suits the GPU's matrix units.
            width = -(-len(tokens[order[0]]) // 8) * 8
            size = BATCH_SIZES["texts"] * TOKENS_MAX // width
            indexes, order = order[:size], order[size:]
            padded = numpy.zeros((len(indexes), width), "int32")
            for row, at in zip(padded, indexes, strict=True):
                row[: len(tokens[at])] = tokens[at]
            batches.append((indexes, padded))
        return batches


def restore_order(indexes: list[Any], vectors: list[Any]) -> Any:
    """Join the vectors of several batches, in the order of their items."""
    return numpy.concatenate(vectors)[numpy.concatenate(indexes).argsort()]
