"""A run treats a codec or a strategy by what it declares, whatever its name."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import torch
from laws import interfaces
from laws.training_laws import config
from support.plans import algorithm_of

import hpc_fl
from hpc_fl import optimizers
from hpc_fl.collectives.plan import prefers_two_levels
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.compression import BF16, QSGD, Codec, OneBit, TopK
from hpc_fl.errors import ConfigError
from hpc_fl.horovod.compressors import Encoding
from hpc_fl.optimizers.parties.settings import strategy_of
from hpc_fl.strategies import DiLoCo, Ensemble, FedAvg, FedAvgM, FedProx, Strategy
from hpc_fl.strategies.delay import momentum_of

TESTS = Path(__file__).parents[2]
SHORT = interfaces.unequal_features(lr=0.3, momentum=0.9, rounds=6, batch=64, ranks=2)


@dataclass(frozen=True)
class Signs(OneBit):
    block: int = 64

    name = "signs"
    id = 128


class Silent(Codec):
    """1-bit from scratch, which does not say that it is coarse."""

    name = "silent"
    id = 129
    lossy = True
    read = staticmethod(OneBit.read)

    def nbytes(self, n):
        return Signs().nbytes(n)

    def contraction(self, n):
        return None

    def compress(self, x):
        return replace(Signs().encode(x), codec=self.id)


class Coarse(Silent):
    coarse = True


class Fine(Silent):
    coarse = False


def weights(interface, codec, monkeypatch, task=SHORT):
    name = {"name": "onebit", "block": 64} if type(codec) is OneBit else f"{__name__}:{type(codec).__name__}"
    monkeypatch.setitem(interfaces.CODECS, "own", interfaces.Spellings(name, codec, Encoding(codec)))
    return interfaces.INTERFACES[interface](task, "own")[0].weight


@pytest.mark.slow
@pytest.mark.every_case
def test_a_renamed_copy_of_each_built_in_trains_as_the_original_but_has_no_privacy_claim():
    command = [sys.executable, "-m", "support.renamed_copies"]
    paths = os.pathsep.join([str(TESTS), str(TESTS.parent)])
    done = subprocess.run(
        command,
        env=os.environ | {"PYTHONPATH": paths},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout.splitlines()[-1])
    assert len(found["runs"]) >= 37
    for case, (original, copy) in found["runs"].items():
        assert copy == pytest.approx(original, rel=1e-4, abs=1e-6), case
    assert not found["private"]


@pytest.mark.every_case
@pytest.mark.parametrize(
    "interface", ["train", "FedAvg", "DiLoCo", "SynchronousOptimizer", "compress", "DistributedOptimizer"]
)
def test_only_a_codec_that_declares_or_inherits_coarse_gets_delay_compensation(interface, monkeypatch):
    inherited, declared, silent, fine = (
        weights(interface, kind(), monkeypatch) for kind in (Signs, Coarse, Silent, Fine)
    )
    torch.testing.assert_close(inherited, weights(interface, OneBit(block=64), monkeypatch))
    torch.testing.assert_close(declared, inherited)
    assert torch.equal(silent, fine)
    assert not torch.allclose(silent, declared)


@pytest.mark.every_case
@pytest.mark.parametrize("interface", ["train", "FedAvg", "DiLoCo"])
def test_a_codec_that_declares_nothing_is_watched_under_server_momentum(
    interface, monkeypatch, caplog, capsys
):
    weights(interface, Silent(), monkeypatch, replace(SHORT, rounds=60, lr=1.0))
    assert "coarse = True" in caplog.text + "".join(capsys.readouterr())


def test_the_state_of_a_script_gains_no_entry_by_that_watch():
    def keys(ranks):
        outers = [optimizers.DiLoCo(interfaces.linear(8), ranks, codec=kind()) for kind in (Silent, Fine)]
        found = [set(one.state_dict()) for one in outers]
        for one in outers:
            one.close()
        return found

    silent, fine = run_ranks(2, keys)[0]
    assert silent == fine


@pytest.mark.every_case
@pytest.mark.parametrize("codec", [BF16(), QSGD(4, rounding="nearest"), OneBit(), TopK(0.1)], ids=repr)
def test_a_subclass_with_its_own_id_decodes_and_is_planned_as_the_original(codec):
    own = type("Own", (type(codec),), {"name": "own", "id": 200})(**vars(codec))
    x = torch.linspace(-1, 2, 256)
    decoded = torch.empty(2, 256)
    for one, out in zip((codec, own), decoded, strict=True):
        one.decode(one.encode(x), out)
    assert torch.equal(*decoded)
    assert codec.encode(x).parts[0].tobytes() == own.encode(x).parts[0].tobytes()
    assert prefers_two_levels(own, None) == prefers_two_levels(codec, None)


class Inherits(FedAvgM):
    pass


class Ahead(FedAvgM):
    steps_ahead = True


@pytest.mark.every_case
@pytest.mark.parametrize(("kind", "is_ahead"), [("Inherits", False), ("FedAvgM", False), ("Ahead", True)])
def test_a_users_strategy_starts_from_the_global_model_unless_it_declares_otherwise(kind, is_ahead):
    assert (
        algorithm_of(config(strategy=f"{__name__}:{kind}", exchange={"codec": "topk"}), 2).starts_ahead
        == is_ahead
    )


@pytest.mark.every_case
@pytest.mark.parametrize("base", [Strategy, FedAvg])
@pytest.mark.parametrize(
    ("members", "momentum"),
    [
        ({"momentum": 0.5}, 0.5),
        ({"beta1": 0.5}, 0.5),
        ({"beta": 0.5}, 0),
        ({"step_momentum": lambda _: 0.5}, 0.5),
    ],
)
def test_a_users_momentum_counts_if_it_is_declared_or_has_a_released_name(base, members, momentum):
    assert momentum_of(type("Own", (base,), members)()) == momentum


@pytest.mark.parametrize(
    "own", [{"strategy": f"{__name__}:Inherits"}, {"exchange": {"codec": f"{__name__}:Signs"}}]
)
def test_a_subclass_inherits_no_privacy_claim(own):
    noise = {
        "transforms": [{"name": "clip", "norm": 1}, {"name": "noise", "multiplier": 1, "where": "central"}]
    }
    plain = {"strategy": {"name": "fedavgm", "weighting": "equal"}}
    config(**plain, exchange=noise)
    with pytest.raises(ConfigError, match="test_declarations"):
        config(**plain | own | {"exchange": noise | own.get("exchange", {})})


@dataclass(frozen=True)
class ProximalDiLoCo(FedProx, DiLoCo):
    mu: float = 0.0
    step = DiLoCo.step


@dataclass(frozen=True)
class ProximalEnsemble(FedProx, Ensemble):
    mu: float = 0.0


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("name", "kind", "options"),
    [
        ("diloco", "ProximalDiLoCo", {"lr": 0.7, "fragments": 2, "delay": 1}),
        ("ensemble", "ProximalEnsemble", {}),
    ],
)
def test_a_strategy_with_two_bases_keeps_the_rounds_of_the_second(name, kind, options, caplog):
    def loss(strategy):
        asked = config(strategy=strategy, training={"steps": 4, "executor": "loop"})
        return hpc_fl.train(asked, transport=solo()).loss

    assert loss({"name": f"{__name__}:{kind}", "args": options}) == loss({"name": name, **options})
    assert caplog.text.count("does not call the hook") == (name == "diloco")


@pytest.mark.parametrize("member", ["report", "travels", "apply"])
def test_a_script_refuses_a_built_in_strategy_that_needs_more_than_its_step(member, monkeypatch):
    assert strategy_of("fedavgm", gossips=False) == FedAvgM()
    monkeypatch.setattr(FedAvgM, member, object())
    with pytest.raises(ConfigError, match=r"need hpc_fl\.train"):
        strategy_of("fedavgm", gossips=False)
