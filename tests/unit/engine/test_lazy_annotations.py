"""Since Python 3.14, a user's annotations may name what only a type checker imports."""

from typing import TYPE_CHECKING

import pytest
import torch
from torch import nn

import hpc_fl

if TYPE_CHECKING:
    from torch import Tensor

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


class Annotated(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x)


def annotated(width: int = 4, _like: Tensor | None = None) -> Annotated:
    return Annotated(width, 2)


def plain():
    return nn.Linear(4, 2)


def local(model, batches: list[Tensor], _context):
    for x, y in batches:
        model.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        torch.optim.SGD(model.parameters(), 0.1).step()


def evaluate(model, batches: list[Tensor], _context):
    return {"loss": sum(nn.functional.cross_entropy(model(x), y) for x, y in batches)}


def largest(outputs: Tensor, _targets: Tensor) -> Tensor:
    return outputs.max()


@pytest.mark.every_case
@pytest.mark.parametrize(
    "functions",
    [{}, {"local": local, "evaluate": evaluate}, {"metrics": {"largest": largest}}],
    ids=["built-in loop", "own loop", "metric"],
)
def test_annotated_code_trains_as_code_without_annotations(functions, tmp_path):
    quiet = {"progress": False, "tensorboard": False, "report": False}
    settings = {"rounds": 2, "parties": 2, "partition": "shuffle", "device": "cpu", "telemetry": quiet}
    data = hpc_fl.from_arrays("points", X, Y, X, Y)
    expected = hpc_fl.train(
        hpc_fl.make_config(settings), model=plain, dataset=data, run_dir=tmp_path / "plain", **functions
    )
    settings["model"] = {"name": f"{__name__}:annotated", "args": {"width": 4}}
    trained = hpc_fl.train(
        hpc_fl.make_config(settings), dataset=data, run_dir=tmp_path / "annotated", **functions
    )
    torch.testing.assert_close(trained.model.state_dict(), expected.model.state_dict())
