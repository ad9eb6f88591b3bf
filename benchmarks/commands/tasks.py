"""The models and the random data of ``benchmarks.commands``. Each sample is a dictionary for ``forward``."""

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn

Sample = dict[str, Tensor]
STEPS: Final = 4
BATCH: Final = 4
LR: Final = 1e-4
_PARTIES: Final = 2
_TRAIN_SAMPLES: Final = 64
_TEST_SAMPLES: Final = 16


class Task(NamedTuple):
    """A federated job.

    Attributes:
        model: Builds the model.
        sample: Draws one sample.
        rounds: The rounds of the first run.
        libraries: The modules that building the model imports.
        topology: The graph of gossip, or None for FedAvg.
    """

    model: Callable[[], nn.Module]
    sample: Callable[[], Sample]
    rounds: int
    libraries: tuple[str, ...] = ()
    topology: str | None = None


class _Mlp(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))

    def forward(self, features: Tensor, labels: Tensor) -> dict[str, Tensor]:
        logits = self.layers(features)
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


def _flan_t5() -> nn.Module:
    peft = import_module("peft")
    base = import_module("transformers").AutoModelForSeq2SeqLM.from_pretrained("google/flan-t5-small")
    module: nn.Module = peft.get_peft_model(base, peft.LoraConfig(task_type="SEQ_2_SEQ_LM", r=8))
    return module


def _vit() -> nn.Module:
    models = import_module("transformers").AutoModelForImageClassification
    module: nn.Module = models.from_pretrained("facebook/dinov2-small", num_labels=10)
    return module


def _features() -> Sample:
    return {"features": torch.randn(64), "labels": torch.randint(10, ())}


def _tokens() -> Sample:
    return {"input_ids": torch.randint(3, 32_000, (32,)), "labels": torch.randint(3, 32_000, (8,))}


def _image() -> Sample:
    return {"pixel_values": torch.randn(3, 98, 98), "labels": torch.randint(10, ())}


TASKS: Final[Mapping[str, Task]] = {
    "mlp": Task(_Mlp, _features, 30),
    "flan-t5": Task(_flan_t5, _tokens, 2, ("transformers.models.t5.modeling_t5", "peft")),
    "vit": Task(_vit, _image, 2, ("transformers.models.dinov2.modeling_dinov2",), "ring"),
}


def import_libraries(task: str) -> None:
    """Import what a user's script has imported before it trains the task."""
    for library in (*TASKS[task].libraries, "torch._dynamo"):  # torch's optimisers import the last one.
        import_module(library)


def samples_of(task: str) -> tuple[dict[str, list[Sample]], list[Sample]]:
    """Return each party's training samples by its name, and the test samples."""
    draw = TASKS[task].sample
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        parties = {f"party{party}": [draw() for _ in range(_TRAIN_SAMPLES)] for party in range(_PARTIES)}
        return parties, [draw() for _ in range(_TEST_SAMPLES)]


def model(task: str) -> nn.Module:
    """Build the task's model."""
    return TASKS[task].model()


def data(task: str) -> object:
    """Return the task's data for hpc_fl."""
    return import_module("hpc_fl").from_torch(*samples_of(task))


def settings_of(task: str) -> dict[str, Any]:
    """Return the task's configuration, which leaves all other keys at their defaults."""
    return {
        "name": task,
        "rounds": TASKS[task].rounds,
        "device": "cpu",
        "model": {"name": f"{__name__}:model", "args": {"task": task}},
        "data": {"name": f"{__name__}:data", "args": {"task": task}},
        "exchange": {"topology": TASKS[task].topology},
        "training": {"steps": STEPS, "batch_size": BATCH, "optimizer": {"name": "AdamW", "lr": LR}},
    }
