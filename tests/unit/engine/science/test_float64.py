"""A float64 model keeps float64 weights, targets and cells. Only its updates are sent in float32."""

import copy

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET
from torch import nn
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.errors import DataError, ModelError

ENERGY = -97208.4  # Neighbouring float32 values are 0.008 apart here.
X = torch.randn(3, 16, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


def build(offset=ENERGY):
    model = nn.Linear(4, 1).double()
    nn.init.constant_(model.weight, 0.9)
    nn.init.constant_(model.bias, offset + 0.001)
    return model


def targets(offset=ENERGY):
    return X.sum(-1, keepdim=True) + offset


def relative(model, offset=ENERGY):
    """Return the weights, without the offset."""
    return torch.cat([model.weight.detach()[0], model.bias.detach() - offset])


def plain_fedavg(rounds):
    model = build()
    for _ in range(rounds):
        parties = [copy.deepcopy(model) for _ in X]
        for party, x, y in zip(parties, X, targets(), strict=True):
            take_steps(party, [(x, y)] * 2)
        states = [party.state_dict() for party in parties]
        model.load_state_dict({name: sum(state[name] for state in states) / 3 for name in states[0]})
    return model


def take_steps(model, batches, _context=None):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()


def sites(form=TensorDataset, offset=ENERGY, **options):
    parties = {name: form(x, y) for name, x, y in zip("abc", X, targets(offset), strict=True)}
    return hpc_fl.from_torch(parties, parties["a"], **options)


def train(folder, *settings, offset=ENERGY, **arguments):
    training = {"batch_size": 16, "epochs": 2, "optimizer": {"name": "SGD", "lr": 0.1}}
    config = hpc_fl.make_config({"rounds": 3, "training": training, "telemetry": QUIET}, settings)
    arguments.setdefault("dataset", sites(offset=offset))
    return hpc_fl.train(config, model=lambda: build(offset), run_dir=folder, **arguments)


def pairs(x, y):
    return list(zip(x, y, strict=True))


ARGUMENTS = {
    "tensors": dict,
    "on demand": lambda: {"dataset": sites(pairs)},
    "in memory": lambda: {"dataset": sites(pairs, on_demand=False)},
    "local": lambda: {"local": take_steps},
}


@pytest.mark.parametrize("form", ARGUMENTS)
def test_a_float64_model_has_the_weights_of_plain_fedavg(form, tmp_path):
    result = train(tmp_path, **ARGUMENTS[form]())
    right = plain_fedavg(3)
    torch.testing.assert_close(relative(result.model), relative(right), rtol=0, atol=1e-8)
    assert result.loss == pytest.approx((right(X[0]) - targets()[0]).square().mean().item(), rel=1e-5)
    stored = build()
    stored.load_state_dict(hpc_fl.load_weights(tmp_path / "model.safetensors"))
    assert torch.equal(relative(stored), relative(result.model))


def write_tables(folder):
    for name, x, y in zip("abc", X, targets(), strict=True):
        np.savetxt(
            folder / f"{name}.csv", torch.cat([x, y], 1), "%.17g", ",", header="p,q,r,s,y", comments=""
        )
    (folder / "test.csv").write_text("p,q,r,s,y\n0,0,0,0,-97208.4\n")
    files = f"train: '{folder}/?.csv', test: '{folder}/test.csv'"
    return f"data={{name: files, {files}, target: y, task: regression, prepare: none}}"


def test_the_cells_of_a_table_keep_their_digits(tmp_path):
    result = train(tmp_path / "run", write_tables(tmp_path), dataset=None)
    torch.testing.assert_close(relative(result.model), relative(plain_fedavg(3)), rtol=0, atol=1e-8)


def test_a_table_that_float32_blurs_is_refused_for_another_model(tmp_path):
    table = np.column_stack([X[0], 1e8 + X[0].sum(-1)])
    np.savetxt(tmp_path / "a.csv", table, "%.17g", ",", header="p,q,r,s,y", comments="")
    data = {"name": "files", "train": str(tmp_path / "a.csv"), "target": "y", "task": "regression"}
    config = hpc_fl.make_config(
        {"data": data | {"prepare": "none"}, "partition": "shuffle", "parties": 2, "telemetry": QUIET}
    )
    with pytest.raises(DataError, match="targets are rounded"):
        hpc_fl.train(config, model=lambda: nn.Linear(4, 1), run_dir=tmp_path / "run")


SETTINGS = [
    ("exchange.codec=fourbit",),
    ("exchange.codec=onebit", "strategy=diloco"),
    ("exchange.codec=qtopk", "strategy=fedadam"),
    ("strategy=scaffold", "training.clip_norm=1"),
    ("strategy=fedsgd",),
    ("exchange.aggregator=median",),
    ("training.optimizer=AdamW", "training.optimizer.weight_decay=0", "training.keep_optimizer=true"),
]


@pytest.mark.parametrize("settings", SETTINGS, ids=" ".join)
def test_an_offset_changes_nothing_on_two_ranks_that_resume(settings, tmp_path):
    def rank(transport):
        train(tmp_path / "far", *settings, "rounds=2", transport=transport)
        far = train(tmp_path / "far", *settings, transport=transport, resume=True)
        near = train(tmp_path / "near", *settings, offset=0.0, transport=transport)
        return relative(far.model), relative(near.model, 0.0)

    for far, near in run_ranks(2, rank, 60):
        torch.testing.assert_close(far, near, rtol=0, atol=1e-7)


@pytest.mark.parametrize("setting", ["exchange.topology=ring", "exchange.overlap=true"])
def test_a_mode_that_holds_float32_weights_says_how_to_train_all_the_same(setting, tmp_path):
    with pytest.raises(ModelError, match=rf"{setting.partition('=')[0]}.*accept=\[float32_weights\]"):
        train(tmp_path / "refused", setting, offset=0.0)
    model = train(tmp_path / "accepted", setting, "accept=[float32_weights]", offset=0.0).model
    assert torch.equal(model.weight, model.weight.float().double())
    assert (model.weight - 1).abs().max() < 0.09


@pytest.mark.parametrize("loss", ["bce", nn.BCEWithLogitsLoss()], ids=["built in", "criterion"])
def test_a_float64_model_trains_on_float32_targets(loss, tmp_path):
    dataset = sites(lambda x, y: TensorDataset(x, (y > 0).float()), offset=0.0)
    if isinstance(loss, str):
        result = train(tmp_path, f"training.loss={loss}", offset=0.0, dataset=dataset)
    else:
        result = train(tmp_path, offset=0.0, dataset=dataset, loss=loss)
    assert result.loss < nn.BCEWithLogitsLoss()(build(0.0)(X[0]), (targets(0.0)[0] > 0).double())
