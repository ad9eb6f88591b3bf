"""The pretrained models of ``benchmarks.compression``, from Hugging Face's hub, and their data."""

import ast
import re
import sysconfig
from copy import deepcopy
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from types import ModuleType
from typing import Final

import numpy as np
from torch import Tensor, nn

from hpc_fl.data import Dataset, fashion_mnist, from_arrays
from hpc_fl.errors import ConfigError

_CLASSES: Final = 10
_RESNET: Final = "timm/resnet18.a1_in1k"
_MINILM: Final = "sentence-transformers/all-MiniLM-L6-v2"
_PACKAGES: Final = "asyncio email logging unittest multiprocessing http xml importlib urllib concurrent"
_PIXEL_MEAN = 0.29
_PIXEL_STD = 0.35
_SENTENCES_PER_CLASS = 450
_TEST_SENTENCES = 1000
_TOKENS = 16


def _library(name: str) -> ModuleType:
    try:
        return import_module(name)
    except ImportError as error:
        raise ConfigError(f"tasks: the pretrained models need {name}: pip install transformers") from error


class _Residual(nn.Module):
    """ResNet's basic block. The attributes have the names of the pretrained weights."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = 1 if inputs == outputs else 2
        self.conv1 = nn.Conv2d(inputs, outputs, kernel_size=3, stride=stride, padding=1, bias=False)
        self.bn1 = nn.BatchNorm2d(outputs)
        self.conv2 = nn.Conv2d(outputs, outputs, kernel_size=3, stride=1, padding=1, bias=False)
        self.bn2 = nn.BatchNorm2d(outputs)
        shortcut = nn.Conv2d(inputs, outputs, 1, stride, bias=False), nn.BatchNorm2d(outputs)
        self.downsample = nn.Sequential(*shortcut) if stride > 1 else nn.Sequential()

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.bn2(self.conv2(self.bn1(self.conv1(x)).relu())) + self.downsample(x)
        return y.relu()


class ResNet18(nn.Module):
    """ResNet-18 with ImageNet's weights (11 million parameters), and a new head for grey images."""

    def __init__(self) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(3, 64, kernel_size=7, stride=2, padding=3, bias=False)
        self.bn1 = nn.BatchNorm2d(64)
        self.layer1, self.layer2, self.layer3, self.layer4 = (
            nn.Sequential(_Residual(inputs, outputs), _Residual(outputs, outputs))
            for inputs, outputs in pairwise((64, 64, 128, 256, 512))
        )
        self.load_state_dict(_resnet_weights())
        self.fc = nn.Linear(512, _CLASSES)

    def forward(self, images: Tensor) -> Tensor:
        """Return the logits of images (batch, 1, height, width)."""
        x = self.bn1(self.conv1((images.expand(-1, 3, -1, -1) - _PIXEL_MEAN) / _PIXEL_STD)).relu()
        x = self.layer4(self.layer3(self.layer2(self.layer1(nn.functional.max_pool2d(x, 3, 2, 1)))))
        logits: Tensor = self.fc(x.mean((2, 3)))
        return logits


@cache
def _resnet_weights() -> dict[str, Tensor]:
    path = _library("huggingface_hub").hf_hub_download(_RESNET, "model.safetensors")
    weights = _library("safetensors.torch").load_file(path)
    return {name: tensor for name, tensor in weights.items() if not name.startswith("fc.")}


@cache
def full_size_fashion(root: Path) -> Dataset:
    """Load 12,000 training and 2,000 test images of Fashion-MNIST, and download the weights for them."""
    _resnet_weights()  # once, before the ranks' threads ask for them
    dataset = fashion_mnist(root)
    return from_arrays(
        "fashion_mnist", *dataset.train.rows(np.arange(12_000)), *dataset.test.rows(np.arange(2000))
    )


class MiniLM(nn.Module):
    """MiniLM (23 million parameters, half of them embeddings), with a new head on its mean state."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = deepcopy(_minilm_encoder())
        self.head = nn.Linear(384, _CLASSES)

    def forward(self, ids: Tensor) -> Tensor:
        """Return the logits of token ids (batch, tokens), which are padded with 0."""
        mask = ids > 0
        states = self.encoder(input_ids=ids, attention_mask=mask).last_hidden_state
        # The states are (batch, tokens, 384). The head gets their mean over the tokens that are not padding.
        logits: Tensor = self.head((states * mask[..., None]).sum(1) / mask.sum(1, keepdim=True))
        return logits


@cache
def _minilm_encoder() -> nn.Module:
    encoder: nn.Module = _library("transformers").AutoModel.from_pretrained(_MINILM, add_pooling_layer=False)
    return encoder


def _sentences(package: str) -> list[str]:
    """Return the sentences of over five words in the docstrings of a package of Python's library."""
    files = Path(sysconfig.get_path("stdlib"), package).rglob("*.py")
    nodes = (node for file in files for node in ast.walk(ast.parse(file.read_bytes())))
    definitions = (node for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef))
    texts = (ast.get_docstring(definition) or "" for definition in definitions)
    sentences = (sentence.split() for text in texts for sentence in re.split(r"(?<=\.)\s", text))
    return sorted({" ".join(words) for words in sentences if len(words) > 5})


@cache
def docstrings(_: Path) -> Dataset:
    """Return tokenised sentences, each labelled by the package that it documents, and download MiniLM."""
    _minilm_encoder()  # once, before the ranks' threads ask for it
    rng = np.random.default_rng(0)
    chosen = [rng.permutation(_sentences(package))[:_SENTENCES_PER_CLASS] for package in _PACKAGES.split()]
    order = rng.permutation(sum(map(len, chosen)))
    texts = np.concatenate(chosen)[order]
    y = np.repeat(np.arange(_CLASSES), list(map(len, chosen)))[order]

    tokenizer = _library("transformers").AutoTokenizer.from_pretrained(_MINILM)
    x = np.array(
        tokenizer(texts.tolist(), max_length=_TOKENS, truncation=True, padding="max_length").input_ids
    )
    held_out = _TEST_SENTENCES
    return from_arrays("docstrings", x[held_out:], y[held_out:], x[:held_out], y[:held_out])
