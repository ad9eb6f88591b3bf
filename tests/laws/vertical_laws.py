"""Vertical federated learning trains the same model as one party with all features would.

Every rank calls each property with its transport.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.nn import functional

from hpc_fl.comm.transport import Transport
from hpc_fl.engine.assemble import make_dataset
from hpc_fl.engine.rounds import VerticalRounds
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError, ModelError
from laws.training_laws import config, run

VERTICAL: dict[str, Any] = {
    "data": "breast_cancer",
    "partition": "vertical",
    "model": "logistic",
    "parties": 4,
    "training": {"epochs": 1, "batch_size": None, "optimizer": {"lr": 0.3}},
}


def law_weights_are_those_of_the_undivided_model(transport: Transport, folder: Path) -> None:
    """Logistic regression and a support vector machine match plain gradient descent in float64."""
    losses: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
        "cross_entropy": functional.cross_entropy,
        "hinge": functional.multi_margin_loss,
    }
    source = make_dataset(config(**VERTICAL)).train
    x, y = map(torch.from_numpy, source.rows(np.arange(len(source))))
    for name, loss in losses.items():
        changes = VERTICAL | {"training": {**VERTICAL["training"], "loss": name}}
        session = Session(config(**changes), transport, run_dir=folder / name)
        layer = session.context.model.module.get_submodule("1")
        weight, bias = (
            parameter.detach().double().clone().requires_grad_() for parameter in layer.parameters()
        )
        session.run()
        for _ in range(4):
            gradients = torch.autograd.grad(loss(x.double() @ weight.t() + bias, y), (weight, bias))
            with torch.no_grad():
                weight -= 0.3 * gradients[0]
                bias -= 0.3 * gradients[1]
        rounds = session.federation.rounds
        assert isinstance(rounds, VerticalRounds)
        state = rounds.state()
        towers = {party: party_state["tower.weight"] for party, party_state in state.parties.items()}
        columns = dict(zip(session.parties.store.party_ids, rounds.columns, strict=True))
        assert len(towers) == len(session.parties.store.party_ids) > 0
        for party, tower in towers.items():
            torch.testing.assert_close(tower, weight[:, columns[party]].detach(), rtol=1e-10, atol=1e-10)
            if 0 in towers:
                torch.testing.assert_close(
                    state.parties[0]["top.bias"], bias.detach(), rtol=1e-10, atol=1e-10
                )


def law_only_activations_and_their_gradients_are_sent(transport: Transport, folder: Path) -> None:
    """A step sends 8 bytes for each output of each sample to the label owner, and as much back."""
    session = Session(config(**VERTICAL), transport, run_dir=folder / "run")
    samples = len(session.parties.store[session.parties.store.party_ids[0]][1])
    session.context.ledger.take()
    session.federation.step()
    sent = 8 * 2 * samples * (1 if transport.rank else transport.size - 1)
    assert session.context.ledger.take() == {"activations": sent}
    session.close()


def law_a_vertical_run_is_resumed(transport: Transport, folder: Path) -> None:
    whole = run(transport, folder / "whole", **VERTICAL)
    run(transport, folder / "cut", **VERTICAL, rounds=2)
    again = run(transport, folder / "cut", **VERTICAL, resume=True)
    assert torch.equal(again.federation.params, whole.federation.params)


def law_incompatible_settings_are_rejected(transport: Transport, folder: Path) -> None:
    with pytest.raises(ModelError, match=r"the model must be one nn\.Linear"):
        run(transport, folder / "a", **VERTICAL | {"model": "mlp"})
    with pytest.raises(ConfigError, match=r"exchange\.codec: got onebit"):
        run(transport, folder / "b", **VERTICAL, exchange={"codec": "onebit"})


LAWS = [
    law_weights_are_those_of_the_undivided_model,
    law_only_activations_and_their_gradients_are_sent,
    law_a_vertical_run_is_resumed,
    law_incompatible_settings_are_rejected,
]
