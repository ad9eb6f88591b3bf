"""Muon moves the hidden matrices of a model, another optimiser the rest."""

from pathlib import Path
from typing import Any

import pytest
import torch
from laws.training_laws import config, params_of, run
from torch import Tensor, nn

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.config import torch_names
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.engine.advice.notices import run_notices
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError, ModelError
from hpc_fl.models import hidden_matrices, mlp, transformer
from hpc_fl.optimizers import Combined, SynchronousOptimizer

MUON = {"name": "Muon", "lr": 0.05}
MODEL = {"name": "mlp", "hidden": [7, 6]}
ROUNDING = 1e-3
"""Muon calculates in bfloat16, so another last bit of a gradient moves a parameter by as much; a step of the
wrong optimiser, or at another rate, moves it further.
"""
ONE: dict[str, Any] = {"model": MODEL, "parties": 1, "partition": "shuffle", "rounds": 1}


class Reversed(nn.Module):
    """Its layers are not in the order in which they are used, and its two heads are one output."""

    def __init__(self) -> None:
        super().__init__()
        self.heads = nn.ModuleList([nn.Linear(8, 2, bias=False), nn.Linear(8, 3)])
        self.inner = nn.LSTM(8, 8, batch_first=True)
        self.table = nn.Parameter(torch.zeros(6, 8))
        self.tokens = nn.Embedding(5, 8)

    def forward(self, x: Tensor) -> Tensor:
        hidden = self.inner(self.tokens(x) + self.table)[0]
        return torch.cat([head(hidden) for head in self.heads], -1).log_softmax(-1)


def test_hidden_matrices_are_neither_embeddings_nor_output_layers() -> None:
    x = torch.zeros(2, 6, dtype=torch.int64)
    block = {"attention.query_key_value", "attention.output", "expand", "contract"}
    for tied in (True, False):
        module = transformer((6,), 5, width=8, heads=2, depth=1, tied=tied)
        for layer in (module.head, module.tokens):
            if isinstance(layer, nn.Module):
                layer.requires_grad_(False)
        assert hidden_matrices(module, x) == {f"blocks.0.{layer}.weight" for layer in block}
    assert hidden_matrices(Reversed(), x) == {"inner.weight_ih_l0", "inner.weight_hh_l0"}
    assert hidden_matrices(mlp((4,), 3, hidden=(1, 6, 5)), torch.ones(2, 4)) == {"5.weight"}


@pytest.mark.slow
def test_hidden_matrices_of_gpt2() -> None:
    transformers = pytest.importorskip("transformers")
    sizes = {"vocab_size": 9, "n_positions": 6, "n_embd": 8, "n_layer": 1, "n_head": 2}
    gpt2 = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))

    class Logits(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.inner = gpt2

        def forward(self, x: Tensor) -> Tensor:
            logits: Tensor = self.inner(input_ids=x).logits
            return logits

    layers = ("attn.c_attn", "attn.c_proj", "mlp.c_fc", "mlp.c_proj")
    found = hidden_matrices(Logits(), torch.zeros(2, 6, dtype=torch.int64))
    assert found == {f"inner.transformer.h.0.{layer}.weight" for layer in layers}


@pytest.mark.parametrize("strategy", ["diloco", "scaffold"])
def test_muon_run_resumes_bitwise(strategy: str, tmp_path: Path) -> None:
    training = {"epochs": 1, "batch_size": 8, "optimizer": MUON, "keep_optimizer": True, "executor": "auto"}
    changes: dict[str, Any] = {"strategy": strategy, "training": training, "model": MODEL}
    whole = run(solo(), tmp_path / "whole", rounds=4, **changes)
    run(solo(), tmp_path / "parts", rounds=2, **changes)
    parts = run(solo(), tmp_path / "parts", rounds=4, resume=True, **changes)
    assert torch.equal(params_of(parts), params_of(whole))
    kept = whole.context.executor.optimizers[0]
    assert {name for name in kept if name.startswith("0.")} == {"0.momentum_buffer"}
    (line,) = [line for line in run_notices(whole.context) if "keep_optimizer" in line]
    numbers = sum(tensor.numel() for tensor in kept.values() if tensor.dim())
    assert f"{format_bytes(4 * 6 * numbers)} for 6 parties" in line


@pytest.mark.slow
def test_muon_trains_a_party_that_is_split_over_two_ranks(tmp_path: Path) -> None:
    """One of them has no hidden matrix."""
    training = {"epochs": 1, "batch_size": 10, "optimizer": MUON, "clip_norm": 1.0, "keep_optimizer": True}
    changes: dict[str, Any] = {**ONE, "rounds": 2, "training": training}
    whole = params_of(run(solo(), tmp_path / "whole", **changes))
    parallel = {"party_ranks": 2, "microbatches": 1, "cuts": ["5"]}
    found = run_ranks(2, lambda t: params_of(run(t, tmp_path / "parts", **changes, parallel=parallel)))
    torch.testing.assert_close(torch.cat(found), whole, rtol=0, atol=ROUNDING)


def test_a_script_steps_saves_and_loads_both() -> None:
    x = torch.randn(30, 4, generator=torch.Generator().manual_seed(0))
    y = torch.arange(30) % 3

    def trained(steps: int, of: SynchronousOptimizer | None = None) -> SynchronousOptimizer:
        torch.manual_seed(0)
        model = FlatModel(mlp((4,), 3, hidden=(6, 5)))
        names = hidden_matrices(model.module, x)
        hidden, others = (
            [p for name, p in model.module.named_parameters() if (name in names) == one]
            for one in (True, False)
        )
        both = Combined(torch.optim.Muon(hidden, lr=0.05), torch.optim.AdamW(others, lr=0.01))
        if of is not None:
            model.load(of.model.values)
            both.load_state_dict(of.optimizer.state_dict())
        optimizer = SynchronousOptimizer(model, both, solo())
        for _ in range(steps):
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
        return optimizer

    whole = trained(6)
    parts = trained(3, of=trained(3))
    assert torch.equal(parts.model.values, whole.model.values)


@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"training": {"optimizer_rest": "AdamW"}}, "Remove it, or use training.optimizer: Muon"),
        (
            {"training": {"optimizer": MUON, "optimizer_rest": "LBFGS"}},
            "cannot update the parameters that Muon leaves",
        ),
        ({"training": {"optimizer": MUON, "executor": "vmap"}}, "Use loop or auto"),
        ({"training": {"optimizer": MUON}, "model": "logistic"}, "the model has none"),
    ],
)
def test_muon_is_rejected_with_incompatible_settings(
    changes: dict[str, Any], line: str, tmp_path: Path
) -> None:
    with pytest.raises((ConfigError, ModelError), match=line):
        Session(config(**changes), solo(), run_dir=tmp_path)


def test_muon_is_rejected_if_torch_lacks_it(monkeypatch: pytest.MonkeyPatch) -> None:
    has = torch_names.optimizer_arguments
    monkeypatch.setattr(torch_names, "optimizer_arguments", lambda name: () if name == "Muon" else has(name))
    monkeypatch.setattr(torch_names, "_optimizers", torch_names._optimizers.__wrapped__)
    with pytest.raises(ConfigError, match="'Muon' is not one of ASGD"):
        config(training={"optimizer": MUON})


def matrices() -> nn.Module:
    return nn.Sequential(nn.Linear(5, 6, bias=False), nn.Tanh(), nn.Linear(6, 3, bias=False))


def test_a_model_of_matrices_alone_is_moved_whole(tmp_path: Path) -> None:
    """As it was before there was another optimiser for the rest, unless that is named."""
    muon: dict[str, Any] = {"steps": 2, "executor": "loop", "optimizer": {"name": "Muon", "lr": 0.05}}
    for rest, hidden in ((None, (True, True)), ("AdamW", (True, False))):
        training = {**muon, "optimizer_rest": rest}
        run = Session(
            config(training=training, rounds=1), solo(), run_dir=tmp_path / f"{rest}", model=matrices
        )
        assert run.context.model.hidden == hidden
        run.run()
