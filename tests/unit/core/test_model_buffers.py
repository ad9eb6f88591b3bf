"""Models with more than float32 parameters: constant buffers, running statistics, other dtypes and shapes."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET
from torch import Tensor, nn

from hpc_fl import from_arrays, make_config, train
from hpc_fl.comm.threads.transport import InProcessTransport, run_ranks
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.assemble import make_model
from hpc_fl.engine.session import Session
from hpc_fl.engine.trials.forward import trial_forward
from hpc_fl.errors import HpcFlError, ModelError

FEATURES, CLASSES = 6, 3


def data(samples: int = 120) -> Any:
    rng = np.random.default_rng(0)
    x = rng.normal(size=(samples, FEATURES)).astype(np.float32)
    y = np.abs(x[:, :CLASSES]).argmax(1)
    return from_arrays("small", x[20:], y[20:], x[:20], y[:20])


def config(**changes: Any) -> Any:
    training = {"epochs": 1, "batch_size": 5, "executor": "loop", **changes.pop("training", {})}
    tree = {"name": "buffers", "rounds": 4, "parties": 4, "partition": "shuffle", "telemetry": QUIET}
    return make_config({**tree, "training": training, **changes})


class Constants(nn.Module):
    """Holds what no codec, no mean and no check of finiteness may touch."""

    five: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(FEATURES, CLASSES)
        self.register_buffer("mask", torch.full((4, 4), float("-inf")).triu(1))
        self.register_buffer("five", torch.tensor(5.0))
        self.register_buffer("third", torch.tensor(1 / 3, dtype=torch.float64))
        self.register_buffer("rotary", torch.polar(torch.ones(3), torch.arange(3.0)))
        self.register_buffer("positions", torch.arange(16).expand(4, -1))
        self.register_buffer("table", torch.ones(3, dtype=torch.uint16))

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.layer(x / self.five)
        return y


ENCODED: dict[str, dict[str, Any]] = {
    "sharded": {"codec": "onebit"},
    "allgather": {"codec": "onebit", "collective": "allgather"},
    "random": {"codec": {"name": "randomk", "ratio": 0.2}},
    "low rank": {"codec": {"name": "lowrank", "rank": 1}},
    "choco": {"codec": "onebit", "topology": "ring"},
    "squeeze": {
        "codec": {"name": "topk", "ratio": 0.5},
        "topology": "one_peer_exponential",
        "gossip": {"method": "squeeze"},
    },
}


@pytest.mark.parametrize(
    ("other", "nbytes"), [("", 0), ("five", 4), ("layer.bias", 4 * (FEATURES + 1) * CLASSES)]
)
def test_ranks_begin_with_what_rank_0_has(other: str, nbytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """What all have already, as a pretrained model, does not travel."""
    sent = []
    broadcast = InProcessTransport.broadcast

    def counted(transport: InProcessTransport, buf: Any, root: int = 0) -> None:
        sent.append(buf.nbytes)
        broadcast(transport, buf, root)

    def begin(transport: InProcessTransport) -> dict[str, Tensor]:
        def network() -> nn.Module:
            module = Constants()
            if other:
                module.state_dict()[other].add_(transport.rank)
            return module

        return make_model(config(), data(), transport, torch.device("cpu"), network)[0].state_dict()

    monkeypatch.setattr(InProcessTransport, "broadcast", counted)
    first, second = run_ranks(2, begin)
    assert all(torch.equal(first[name], second[name]) for name in first)
    assert sent == [nbytes] * 2 if nbytes else not sent


@pytest.mark.parametrize("exchange", ENCODED.values(), ids=ENCODED)
def test_constants_stay_as_they_are(exchange: dict[str, Any], tmp_path: Path) -> None:
    before = Constants().state_dict()

    def run(transport: Any) -> None:
        session = config(exchange=exchange)
        trained = Session(session, transport, model=Constants, dataset=data(), run_dir=tmp_path).run()
        after = trained.model.state_dict()
        for name in before.keys() - {"layer.weight", "layer.bias"}:
            assert after[name].dtype == before[name].dtype
            assert torch.equal(after[name], before[name]), name
        assert trained.outcome.scores is not None

    run_ranks(2, run)
    assert not any(record["left_out"] for record in read_jsonl(tmp_path / "metrics.jsonl"))


def normalised() -> nn.Module:
    """A channel that is always 0 beside one of a large variance: the statistics that codecs spoil first."""
    first = nn.Linear(FEATURES, 8)
    with torch.no_grad():
        first.weight[0], first.bias[0] = 0.0, 0.0
        first.weight[1] *= 300
    return nn.Sequential(first, nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, CLASSES))


MORE: dict[str, dict[str, Any]] = {
    "adam": {"strategy": "fedadam"},
    "push-sum": {"strategy": "sgp", "exchange": {"topology": "directed_ring"}},
    "exact diffusion": {"strategy": "d2", "exchange": {"topology": "ring"}},
    "overlap": {"strategy": {"name": "dpsgd", "overlap": True}, "exchange": {"topology": "ring"}},
}


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{"exchange": e} for e in ENCODED.values()] + list(MORE.values()))
def test_running_statistics_are_averaged_under_every_exchange(
    changes: dict[str, Any], tmp_path: Path
) -> None:
    """Of a model that does not train (its learning rate is next to nothing) they are the same by any way."""
    still = {"optimizer": {"lr": 1e-30}, "batch_size": None}
    found: dict[str, dict[str, Tensor]] = {}
    for name, one in {"dense": {}, "other": changes}.items():
        session = config(rounds=12, training=still, **one)

        def run(transport: Any, name: str = name, session: Any = session) -> None:
            folder = tmp_path / name
            trained = Session(session, transport, model=normalised, dataset=data(), run_dir=folder).run()
            found[name] = trained.model.state_dict()

        run_ranks(2, run)
    for name in ("1.running_mean", "1.running_var"):
        # Parties of equal size, whose weights are equal in gossip too.
        torch.testing.assert_close(found["other"][name], found["dense"][name], rtol=1e-3, atol=1e-5)
    assert (found["other"]["1.running_var"] >= 0).all()


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
def test_parameters_keep_their_type(dtype: torch.dtype, tmp_path: Path) -> None:
    def make() -> nn.Module:
        return nn.Sequential(nn.Linear(FEATURES, 8), nn.ReLU(), nn.Linear(8, CLASSES)).to(dtype)

    result = train(config(training={"optimizer": {"lr": 0.5}}), model=make, dataset=data(), run_dir=tmp_path)
    assert {p.dtype for p in result.model.parameters()} == {dtype}
    losses = [record["loss"] for record in read_jsonl(tmp_path / "metrics.jsonl")]
    assert losses[-1] < losses[0]


class WithoutLogits(nn.Linear):
    def forward(self, x: Tensor) -> Any:
        return {"hidden": super().forward(x), "x": x}


def nothing() -> Any:
    nn.Linear(FEATURES, CLASSES)


@pytest.mark.parametrize(
    ("model", "message"),
    [
        (nn.Linear(FEATURES, CLASSES), "a Linear itself; expected a function"),
        (nothing, "returned a NoneType"),
        (lambda: nn.Linear(FEATURES, 2), r"outputs of shape \(2,\) .* 3 classes"),
        (
            lambda: nn.Sequential(nn.Linear(7, CLASSES)),
            r"shape \(6,\): layer 0, Linear\(in_features=7.* \(2, 6\)",
        ),
        (lambda: WithoutLogits(FEATURES, CLASSES), "gives a dict without logits"),
        (
            lambda: nn.Sequential(nn.Linear(FEATURES, CLASSES), nn.Unflatten(1, (1, 3))),
            "the loss cannot compare",
        ),
    ],
)
def test_what_cannot_be_trained_is_refused_at_the_start(
    model: Callable[[], nn.Module], message: str, tmp_path: Path
) -> None:
    with pytest.raises(ModelError, match=message) as caught:
        train(config(), model=model, dataset=data(), run_dir=tmp_path)
    assert "\n" not in str(caught.value)


def test_lazy_modules_take_their_sizes_from_the_data(tmp_path: Path) -> None:
    def make() -> nn.Module:
        return nn.Sequential(nn.LazyLinear(8), nn.LazyBatchNorm1d(), nn.ReLU(), nn.LazyLinear(CLASSES))

    assert train(config(), model=make, dataset=data(), run_dir=tmp_path).accuracy is not None


class Moving(nn.Module):
    """Puts another tensor in the place of its buffer, as a moving average is often written."""

    scale: Tensor

    def __init__(self, start: int = 0) -> None:
        super().__init__()
        self.layer = nn.Linear(FEATURES, CLASSES)
        self.calls = 0
        self.start = start
        self.register_buffer("scale", torch.ones(()))

    def forward(self, x: Tensor) -> Tensor:
        self.calls += 1
        if self.training and self.calls > self.start:
            self.scale = 0.9 * self.scale + 0.1 * x.abs().mean()
        y: Tensor = self.layer(x / self.scale)
        return y


def test_a_reassigned_buffer_is_still_tracked() -> None:
    module = Moving()
    changing = trial_forward(module, torch.full((2, FEATURES), 3.0)).changing
    assert (set(changing), module.scale.item()) == ({"scale"}, 1.0)
    model = FlatModel(module, changing=changing)
    module(torch.full((2, FEATURES), 11.0))
    model.collect_buffers()
    assert model.values[-1].item() == module.scale.item() == pytest.approx(2.0)
    model.load(torch.zeros(model.n))
    assert module.scale.item() == 0.0


def test_a_constant_buffer_that_changes_later_is_named_in_the_error(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"buffer scale has changed.*\{scale: mean\}"):
        train(config(), model=lambda: Moving(9), dataset=data(), run_dir=tmp_path)


@pytest.mark.parametrize(
    "part",
    [
        lambda module: module.double(),
        lambda module: module.load_state_dict(nn.Linear(2, 2).state_dict(), assign=True),
    ],
)
def test_parameters_detached_from_the_flat_buffer_are_detected(part: Callable[[nn.Module], object]) -> None:
    model = FlatModel(nn.Linear(2, 2))
    model.module(torch.ones(1, 2)).sum().backward()
    model.collect_grads()
    part(model.module)
    with pytest.raises(ModelError, match="has left the flat buffer"):
        model.collect_grads()


@pytest.mark.parametrize("topology", [None, "ring"])
def test_rounds_without_an_update_end_the_run(topology: str | None, tmp_path: Path) -> None:
    class Explodes(nn.Linear):
        def forward(self, x: Tensor) -> Tensor:
            return super().forward(x) * 1e38

    hopeless = config(
        rounds=9, max_failed_rounds=2, exchange={"topology": topology}, training={"loss": "auto"}
    )
    with pytest.raises(HpcFlError, match="no party's update counted in 2 rounds in a row"):
        train(hopeless, model=lambda: Explodes(FEATURES, CLASSES), dataset=data(), run_dir=tmp_path)
    events = read_jsonl(tmp_path / "metrics.jsonl")
    assert [record["left_out"] for record in events] == [[0, 1, 2, 3]] * 2


def test_a_tensor_that_no_checkpoint_holds_is_refused_at_the_start(tmp_path: Path) -> None:
    def make() -> nn.Module:
        module = nn.Linear(FEATURES, CLASSES)
        module.register_buffer("wide", torch.zeros(2, dtype=torch.complex128))
        return module

    with pytest.raises(HpcFlError, match=r"'wide' of torch.complex128 cannot be written"):
        train(config(), model=make, dataset=data(), run_dir=tmp_path)
