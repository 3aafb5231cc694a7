"""The user's functions for real images, texts and models. ``modelled.py`` has the same ones."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import numpy


def decode(path: str) -> Any:
    from PIL import Image

    with Image.open(path) as image:
        left = (image.width - image.height) // 2
        square = left, 0, left + image.height, image.height
        return numpy.array(image.resize((224, 224), Image.Resampling.BILINEAR, square))


def tokenize(texts: list[str], folder: Path) -> list[list[int]]:
    return [encoding.ids for encoding in _load_tokenizer(folder).encode_batch_fast(texts)]


@cache
def _load_tokenizer(folder: Path) -> Any:
    from tokenizers import Tokenizer

    return Tokenizer.from_file(str(folder / "tokenizer.json"))


def stack(images: list[Any]) -> Any:
    return numpy.stack(images)


class Model:
    """A network on a device."""

    def __init__(self, work: str, device: str, folder: Path) -> None:
        import torch
        from transformers import AutoModel

        # cuDNN's attention builds a plan for each new length, which would take most of the time.
        torch.backends.cuda.enable_cudnn_sdp(enabled=False)
        dtype = torch.float16 if device == "cuda" else torch.float32
        network = AutoModel.from_pretrained(folder / f"model-of-{work}", dtype=dtype)
        self._network = network.to(device, memory_format=torch.channels_last).eval()

    def launch(self, batch: Any) -> Callable[[], Any]:
        """Start a batch, and return a function that waits for its vectors."""
        import torch

        with torch.inference_mode():
            inputs = torch.as_tensor(batch).to(self._network.device, non_blocking=True)
            vectors = self._embed(inputs).float().to("cpu", non_blocking=True)
        event = torch.cuda.current_stream().record_event() if inputs.is_cuda else None

        def wait() -> Any:
            if event is not None:
                event.synchronize()
            return vectors.numpy().copy()

        return wait

    def _embed(self, inputs: Any) -> Any:
        if inputs.ndim == 4:
            pixels = inputs.permute(0, 3, 1, 2).to(self._network.dtype) / 64 - 2
            return self._network(pixels).pooler_output.flatten(1)
        mask = inputs > 0
        states = self._network(input_ids=inputs, attention_mask=mask).last_hidden_state
        return (states.float() * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)
