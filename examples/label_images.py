"""Label images with a real model, and save the labels as a table.

All workers decode, and one process runs the model: on a GPU if there is one, and otherwise on the
CPU. The model (100 MB) is downloaded on first use.
pip install pillow torch transformers
python examples/label_images.py "photos/*.jpg" labels.csv
"""

import glob
import sys
from typing import Any

import numpy
import torch
from PIL import Image, ImageOps
from transformers import AutoModelForImageClassification

from map_reduce import Options, ServerInterface, on_gpu, per_worker

MEAN, DEVIATION = torch.tensor([0.485, 0.456, 0.406]), torch.tensor([0.229, 0.224, 0.225])
"""The color statistics of the images on which the model was trained."""


def decode(path: str) -> dict[str, Any]:
    with Image.open(path) as image:
        return {"path": path, "pixels": numpy.array(ImageOps.fit(image.convert("RGB"), (224, 224)))}


@per_worker
def model() -> Any:
    network = AutoModelForImageClassification.from_pretrained("microsoft/resnet-50")
    return network.to("cuda" if torch.cuda.is_available() else "cpu")


@on_gpu
@torch.inference_mode()
def predict(images: list[Any]) -> list[str]:
    pixels = torch.from_numpy(numpy.stack(images)).to(model().device) / 255
    pixels = (pixels - MEAN.to(pixels)) / DEVIATION.to(pixels)
    classes = model()(pixels.permute(0, 3, 1, 2)).logits.argmax(1)
    return [model().config.id2label[number] for number in classes.tolist()]


if len(sys.argv) != 3:
    sys.exit('usage: python label_images.py "photos/*.jpg" labels.csv')
pattern, target = sys.argv[1:]
paths = iter(sorted(glob.glob(pattern)))
images = ServerInterface().read(paths, options=Options(on_bad_record="skip")).map(decode)
labels = images.with_column("label", predict, "pixels", batch_size=64).drop("pixels")
labels.save(target, header=True, single_file=True)
