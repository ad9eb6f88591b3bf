"""The examples of docs/train/extending.md work as the page says, with public names only."""

import importlib
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import torch
import yaml
from laws.training_laws import config
from torch import Tensor
from torch.nn.utils import parameters_to_vector

import hpc_fl
from hpc_fl import compression
from hpc_fl.collectives import reduction
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.engine.callbacks.balancing import LoadBalancing
from hpc_fl.errors import ConfigError, NotFiniteError, WireError

PAGE: Final = (Path(__file__).resolve().parents[3] / "docs" / "train" / "extending.md").read_text()
*MODULE, SCRIPT = re.findall(r"^```python\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
STRATEGY, CODEC, TOPOLOGY = map(
    yaml.safe_load, re.findall(r"^```yaml\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
)


@pytest.fixture(autouse=True)
def mine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The page's examples, imported as the module ``mine``."""
    (tmp_path / "mine.py").write_text("\n".join(MODULE))
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.delitem(sys.modules, "mine", raising=False)
    yield importlib.import_module("mine")
    del sys.modules["mine"]


def train(
    folder: Path, ranks: int = 1, callbacks: Callable[[int], Any] = lambda _: [], **changes: Any
) -> list[hpc_fl.Result]:
    """Start or resume the run in ``folder``, with the callbacks of each rank."""
    asked = config(**changes)
    resume = folder.exists()

    def work(transport: Transport) -> hpc_fl.Result:
        own = callbacks(transport.rank)
        return hpc_fl.train(asked, transport=transport, run_dir=folder, resume=resume, callbacks=own)

    return run_ranks(ranks, work)


def weights(results: list[hpc_fl.Result]) -> Tensor:
    return parameters_to_vector(results[0].model.parameters()).detach()


def column(folder: Path, key: str) -> list[Any]:
    return [record[key] for record in read_jsonl(folder / "metrics.jsonl")]


def collective_of(folder: Path) -> Any:
    return yaml.safe_load((folder / "config.yaml").read_text())["exchange"]["collective"]


def test_the_strategy_equals_fedavgm_across_a_resume(tmp_path: Path) -> None:
    train(tmp_path / "own", rounds=2, **STRATEGY)
    built_in = train(tmp_path / "built_in", strategy={"name": "fedavgm", "momentum": 0.5})
    torch.testing.assert_close(weights(train(tmp_path / "own", **STRATEGY)), weights(built_in))


def test_the_strategy_extrapolates_as_nesterov_does_under_a_coarse_codec(tmp_path: Path) -> None:
    exchange = {"codec": {"name": "onebit", "block": 64}}
    own = train(tmp_path / "own", 2, rounds=1, exchange=exchange, **STRATEGY)
    # Nesterov's first step is 1 + beta times the update.
    longer = {"name": "fedavgm", "lr": 1.5, "momentum": 0.0}
    torch.testing.assert_close(
        weights(own), weights(train(tmp_path / "plain", 2, rounds=1, exchange=exchange, strategy=longer))
    )


def test_the_topology_equals_a_grid_of_one_row(tmp_path: Path) -> None:
    built_in = train(tmp_path / "grid", 2, exchange={"topology": {"name": "grid", "rows": 1}})
    assert torch.equal(weights(train(tmp_path / "own", 2, **TOPOLOGY)), weights(built_in))


def test_the_codec_rounds_keeps_its_error_and_refuses_bad_input(mine: Any) -> None:
    codec = mine.Int8()
    x = torch.linspace(-1, 1, 100)
    out = torch.empty(100)
    payload, kept = codec.encode_keeping(x, None, torch.empty(100))
    codec.decode(compression.Payload.frombytes(payload.tobytes()), out)
    assert payload.nbytes == codec.nbytes(100)
    assert 0 < (out - x).abs().max() <= 0.51 / 127
    torch.testing.assert_close(out + kept["residual"], x)
    with pytest.raises(NotFiniteError):
        codec.encode(x / 0)
    with pytest.raises(WireError, match="expected"):
        codec.decode(compression.Payload(codec.id, 100, payload.parts[:1]), out)


def test_a_codec_for_whole_updates_only_keeps_allgather(mine: Any, tmp_path: Path) -> None:
    gathered = weights(
        train(tmp_path / "gathered", 2, exchange=CODEC["exchange"] | {"collective": "allgather"})
    )

    class Whole(mine.Int8):
        def compress(self, x: Any) -> Any:
            return super().compress(x.reshape(len(gathered)))

    mine.Int8 = Whole
    assert torch.equal(weights(train(tmp_path / "whole", 2, **CODEC)), gathered)


def test_the_codec_sends_the_bytes_of_a_reduction_and_resumes(mine: Any, tmp_path: Path) -> None:
    whole = weights(train(tmp_path / "whole", 3, **CODEC))

    def reduce(transport: Transport) -> int:
        ledger = Ledger()
        averager = reduction(transport, mine.Int8(), ledger=ledger)
        averager.allreduce(whole.clone())
        averager.close()
        return ledger.take()["allreduce"]

    assert collective_of(tmp_path / "whole") == "sharded"
    assert [sent["allreduce"] for sent in column(tmp_path / "whole", "bytes_sent")] == [
        run_ranks(3, reduce)
    ] * 4
    torch.testing.assert_close(whole, weights(train(tmp_path / "exact")), rtol=0, atol=0.01)
    train(tmp_path / "cut", 3, rounds=2, **CODEC)
    assert torch.equal(weights(train(tmp_path / "cut", 3, **CODEC)), whole)


@pytest.mark.parametrize(
    ("own", "name", "args", "collective"),
    [
        ("OneBit", "onebit", {"block": 64}, "sharded"),
        ("QSGD", "qsgd", {}, "sharded"),
        ("TopK", "topk", {"ratio": 0.2}, "sparse"),
        ("RandomK", "randomk", {"ratio": 0.2}, "linear"),
    ],
)
def test_a_codec_named_as_own_code_trains_like_the_built_in(
    own: str, name: str, args: dict[str, Any], collective: str, tmp_path: Path
) -> None:
    found = train(
        tmp_path / "own", 2, exchange={"codec": {"name": f"hpc_fl.compression:{own}", "args": args}}
    )
    built_in = train(tmp_path / "built_in", 2, exchange={"codec": {"name": name, **args}})
    assert collective_of(tmp_path / "own") == collective
    assert torch.equal(weights(found), weights(built_in))


def test_the_codec_works_with_a_server_rank(tmp_path: Path) -> None:
    exchange = CODEC["exchange"] | {"collective": "sharded"}
    found = train(tmp_path / "own", 3, exchange=exchange, comm={"servers": 1})
    torch.testing.assert_close(weights(found), weights(train(tmp_path / "exact")), rtol=0, atol=0.01)
    with pytest.raises(ConfigError, match="Use collective sharded"):
        config(comm={"servers": 1}, **CODEC)


def test_the_codec_gets_each_update_where_the_run_needs_that(tmp_path: Path) -> None:
    train(tmp_path / "median", 2, rounds=1, exchange=CODEC["exchange"] | {"aggregator": "median"})
    train(tmp_path / "began_alone", 1, rounds=1, **CODEC)
    train(tmp_path / "began_alone", 2, rounds=2, **CODEC)
    assert "allgather" in column(tmp_path / "median", "bytes_sent")[-1]
    assert "allgather" in column(tmp_path / "began_alone", "bytes_sent")[-1]


def test_a_collective_that_cannot_serve_the_codec_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"got 'sparse' .* mine:Int8, expected sharded or allgather"):
        train(tmp_path / "run", exchange=CODEC["exchange"] | {"collective": "sparse"})
    with pytest.raises(ConfigError, match="reveal more than a sum"):
        config(exchange=CODEC["exchange"] | {"collective": "linear", "secure": {}})


@pytest.mark.slow
def test_the_script_stops_early(capsys: pytest.CaptureFixture[str]) -> None:
    exec(SCRIPT, {})
    assert capsys.readouterr().out.splitlines()[-1] == "completed: three good rounds"


@pytest.mark.parametrize("changes", [{}, {"exchange": {"topology": "ring"}}], ids=["global", "gossip"])
def test_the_callback_counts_across_a_resume_and_stops_every_rank(
    changes: dict[str, Any], mine: Any, tmp_path: Path
) -> None:
    for ranks, rounds in ((2, 2), (3, 9)):
        results = train(tmp_path / "run", ranks, lambda _: [mine.StopWhenGood(9.0)], rounds=rounds, **changes)
    assert {(one.outcome.rounds_done, one.outcome.reached) for one in results} == {(3, "three good rounds")}
    assert column(tmp_path / "run", "good_rounds") == [1, 2, 3]


class Total(hpc_fl.Callback):
    """Sums the rounds' numbers in a tensor that checkpoints save."""

    def __init__(self) -> None:
        self.total = torch.zeros(())

    def register_state(self, registry: Any) -> None:
        registry.add_tensor("total", lambda: self.total)

    def before_round(self, round_: int) -> None:
        self.total += round_

    def metrics(self) -> dict[str, float]:
        return {"total": self.total.item()}


def test_a_callback_tensor_survives_a_resume(tmp_path: Path) -> None:
    for rounds in (3, 4):
        train(tmp_path / "run", 2, lambda _: [Total()], rounds=rounds)
    assert column(tmp_path / "run", "total") == [0, 1, 3, 6]


def test_callbacks_keep_their_state_when_parties_move(
    mine: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LoadBalancing, "after_checkpoint", lambda _: ((0,), (1, 2, 3, 4, 5)))
    balanced: dict[str, Any] = {"comm": {"balance": True}, "checkpoint": {"every": 1}}
    train(tmp_path / "run", 2, lambda _: [mine.StopWhenGood(9.0), Total()], **balanced, **CODEC)
    assert "parties move" in (tmp_path / "run" / "events.jsonl").read_text()
    assert column(tmp_path / "run", "good_rounds") == [1, 2, 3]
    assert column(tmp_path / "run", "total") == [0, 1, 3]


class Spy(hpc_fl.Callback):
    """Lists the hooks that are called, without immediate repetitions."""

    def __init__(self) -> None:
        self.calls: list[str] = []
        for name in vars(hpc_fl.Callback).keys() - {"stop_reason", "failure"}:
            if not name.startswith("_"):
                setattr(self, name, self._listed(name, getattr(self, name)))

    def _listed(self, name: str, hook: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            if self.calls[-1:] != [name]:
                self.calls.append(name)
            return hook(*arguments)

        return call


@pytest.mark.parametrize(("ranks", "topology"), [(1, None), (2, None), (3, None), (2, "ring")])
def test_hooks_are_called_in_the_documented_order(ranks: int, topology: str | None, tmp_path: Path) -> None:
    spies = [Spy() for _ in range(ranks)]
    settings: dict[str, Any] = {"rounds": 2, "checkpoint": {"every": 1}, "exchange": {"topology": topology}}
    train(tmp_path / "run", ranks, lambda rank: [spies[rank]], **settings)
    training = [] if topology else ["step_hook", "on_trained", "after_server_step"]
    for rank, spy in enumerate(spies):
        trained = ["before_round", *training, "after_round", "after_evaluation"]
        saved = ["after_record", *(["metrics"] if rank == 0 else []), "around_checkpoint", "checkpoint_meta"]
        assert spy.calls == [
            "register_state", "around_checkpoint", *trained, *saved, "after_checkpoint",
            *trained, "final_scores", *saved, "after_run", "checkpoint_meta", "summary",
        ]  # fmt: skip


@pytest.mark.parametrize("given", [Total(), [Total], [print], "mine:Total"])
def test_wrong_callbacks_are_refused_before_the_run_begins(given: Any, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"^callbacks.*Callback"):
        train(tmp_path / "run", 1, lambda _: given)
    assert not (tmp_path / "run").exists()
