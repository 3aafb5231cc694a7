"""The examples with real models equal a plain loop. They download about 200 MB once."""

import csv
import subprocess
import sys

import pytest
from manual_pages import ROOT, environment

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture(autouse=True)
def closed_connections():
    yield
    pytest.importorskip("huggingface_hub").close_session()


def run_example(name, *arguments):
    command = [sys.executable, f"examples/{name}.py", *arguments]
    return subprocess.check_output(command, cwd=ROOT, env=environment(), text=True)


def test_embeddings_with_torch_rank_lines_like_a_loop_without_padding():
    name = "sentence-transformers/all-MiniLM-L6-v2"
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    model = transformers.AutoModel.from_pretrained(name).requires_grad_(False)

    def embed(text):
        vector = model(**tokenizer(text, return_tensors="pt")).last_hidden_state[0].mean(0)
        return vector / vector.norm()

    question = embed("What is the weather like at sea?")
    lines = (ROOT / "examples/sample.txt").read_text(encoding="utf-8").splitlines()
    scored = sorted((float(embed(line) @ question), line) for line in lines if line.strip())
    expected = [f"{score:.2f}  {line}" for score, line in scored[:-4:-1]]
    assert run_example("embeddings").splitlines() == expected


def test_labels_with_torch_equal_a_loop_and_omit_a_damaged_image(tmp_path):
    images = pytest.importorskip("PIL.Image")
    model = transformers.AutoModelForImageClassification.from_pretrained("microsoft/resnet-50")
    mean, deviation = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]])
    expected = []
    for period in 2, 8, 32, 112:
        stripes = (torch.arange(224) // period % 2).float()
        pixels = torch.stack(torch.broadcast_tensors(stripes, stripes[:, None], stripes), dim=2)
        images.fromarray((255 * pixels).byte().numpy()).save(path := tmp_path / f"{period:03}.png")
        logits = model(((pixels - mean) / deviation).permute(2, 0, 1)[None]).logits
        expected.append({"path": str(path), "label": model.config.id2label[int(logits.argmax())]})
    (tmp_path / "010.png").write_text("not an image")

    run_example("label_images", tmp_path / "*.png", tmp_path / "labels.csv")
    with open(tmp_path / "labels.csv", newline="") as file:
        assert [*csv.DictReader(file)] == expected
    assert len({row["label"] for row in expected}) > 1
