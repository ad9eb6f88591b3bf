"""An excluded party's state is rolled back, and a round without valid updates changes nothing."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from laws.training_laws import config

from hpc_fl.comm.threads.transport import solo
from hpc_fl.core.state import PartyStates, State
from hpc_fl.engine.features.gossip.rounds import GossipRounds
from hpc_fl.engine.rounds import GlobalModelRounds
from hpc_fl.engine.session import Session
from hpc_fl.strategies import FedAvg
from hpc_fl.strategies.strategy import ServerState
from hpc_fl.training.executor import StepHook, Trained

OWN_BUFFERS: dict[str, Any] = {
    "model": "laws.batchnorm:make",
    "training": {"batch_size": 5, "epochs": 2, "buffers": {"*running*": "local"}},
}


def start(folder: Path, **changes: Any) -> Session:
    return Session(config(**{"parties": 4, "partition": "shuffle", **changes}), solo(), run_dir=folder)


def spoil(session: Session, *parties: int) -> None:
    """Makes the samples of these parties useless from now on."""
    for party in parties:
        session.parties.store[party][0].fill_(torch.nan)


def copied(states: Mapping[int, State]) -> dict[int, dict[str, torch.Tensor]]:
    return {party: {name: tensor.clone() for name, tensor in of.items()} for party, of in states.items()}


def same(one: State, other: State) -> bool:
    return one.keys() == other.keys() and all(torch.equal(one[name], other[name]) for name in one)


@pytest.mark.parametrize("exchange", [{}, {"topology": "ring"}])
def test_excluded_partys_local_buffers_are_rolled_back(exchange: dict[str, Any], tmp_path: Path) -> None:
    session = start(tmp_path, exchange=exchange, **OWN_BUFFERS)
    spoil(session, 1)  # has never kept any
    session.federation.step()
    before = copied(session.context.buffers.state())
    assert sorted(before) == [0, 2, 3]
    spoil(session, 2)
    _, mixed = session.federation.step()
    after = session.context.buffers.state()
    assert mixed.left_out == (1, 2)
    assert mixed.counted == (0, 3)
    assert sorted(after) == [0, 2, 3]
    assert [same(before[party], after[party]) for party in (0, 2, 3)] == [False, True, False]
    assert session.federation.rounds.evaluate().loss < 10
    session.close()


def test_party_whose_local_buffer_overflows_is_excluded(tmp_path: Path) -> None:
    """Its update is finite: of a variance beyond float32, normalisation makes zeros."""
    session = start(tmp_path, **OWN_BUFFERS)
    session.parties.store[1][0][0] = 1e30
    assert session.federation.step()[1].left_out == (1,)
    assert all(
        t.isfinite().all() for state in session.context.buffers.state().values() for t in state.values()
    )
    session.close()


@dataclass(frozen=True)
class _Steps(StepHook):
    parties: PartyStates

    def start(self, party_ids: Sequence[int], received: torch.Tensor) -> None:
        for party in party_ids:
            self.parties.setdefault(party, {"steps": torch.zeros(1), "rounds": torch.zeros(1)})

    def gradient(
        self, party_ids: Sequence[int], params: torch.Tensor, grads: torch.Tensor, received: torch.Tensor
    ) -> None:
        for party in party_ids:
            self.parties[party]["steps"] += 1


@dataclass(frozen=True, kw_only=True)
class Remembering(FedAvg):
    """Counts a party's steps and rounds, in place."""

    def hook(self, state: ServerState, parties: PartyStates) -> StepHook | None:
        return _Steps(parties)

    def report(
        self, trained: Trained, state: ServerState, parties: PartyStates
    ) -> Mapping[str, torch.Tensor]:
        for party in trained.party_ids:
            parties[party]["rounds"] += 1
        return super().report(trained, state, parties)


@pytest.mark.parametrize("executor", ["loop", "vmap"])
@pytest.mark.parametrize("cohort", [{"name": "all"}, {"name": "all", "first": 2}])
def test_excluded_partys_strategy_state_is_rolled_back(
    executor: str, cohort: dict[str, Any], tmp_path: Path
) -> None:
    """Diverged, or too late: ``rounds`` are those that counted, and ``steps`` belong to them."""
    session = start(
        tmp_path, training={"batch_size": 5, "epochs": 1, "executor": executor}, cohort=cohort, parties=5
    )
    rounds = session.federation.rounds
    assert isinstance(rounds, GlobalModelRounds)
    rounds.strategy = Remembering()
    counted: list[int] = []
    for number in range(4):
        if number == 2:
            spoil(session, 1)
        counted += session.federation.step()[1].counted
    kept = {party: state for party, state in rounds.state().parties.items() if state}
    assert {party: int(state["strategy.rounds"]) for party, state in kept.items()} == {
        party: counted.count(party) for party in set(counted)
    }
    for state in kept.values():
        assert state["strategy.steps"] == 6 * state["strategy.rounds"]
    session.close()


@pytest.mark.parametrize(
    "strategy",
    [
        {"name": "fedavgm"},
        {"name": "fedadam"},
        {"name": "fedyogi"},
        {"name": "fedadagrad", "beta1": 0.9},
        {"name": "fedsgd", "momentum": 0.9, "weight_decay": 0.1},
    ],
)
def test_server_state_is_unchanged_when_no_update_counts(strategy: dict[str, Any], tmp_path: Path) -> None:
    session = start(tmp_path, strategy=strategy)
    session.federation.step()
    before = {name: tensor.clone() for name, tensor in session.federation.rounds.state().shared.items()}
    spoil(session, *range(4))
    assert session.federation.step()[1].counted == ()
    assert same(before, session.federation.rounds.state().shared)
    session.close()


def test_gossip_momentum_is_unchanged_when_no_update_counts(tmp_path: Path) -> None:
    session = start(tmp_path, strategy="quasi_global", exchange={"topology": "ring"})
    rounds = session.federation.rounds
    assert isinstance(rounds, GossipRounds)
    session.federation.step()
    before = rounds.state()
    momentum = {party: state["strategy.momentum"].clone() for party, state in before.parties.items()}
    spoil(session, *range(4))
    session.federation.step()
    after = rounds.state()
    assert all(torch.equal(after.parties[p]["strategy.momentum"], m) for p, m in momentum.items())
    torch.testing.assert_close(after.shared["params"], before.shared["params"])
    session.close()
