"""A run's folder holds each weight no more often than a resume, an export and the final model need."""

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import hpc_fl
from hpc_fl.checkpoint import CheckpointStore, layout
from hpc_fl.checkpoint.model_file import find_checkpoint, read_model
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.engine.session import Session
from hpc_fl.errors import CheckpointError

ROWS = [(torch.eye(8)[i % 8] + i / 50, i % 2) for i in range(24)]


def net(*, tied=False):
    module = nn.Sequential(nn.Linear(8, 199), nn.BatchNorm1d(199), nn.Linear(199, 199), nn.Tanh())
    module += nn.Sequential(nn.Linear(199, 199), nn.Linear(199, 2))
    if tied:
        module[4].weight = module[2].weight
    return module


def arguments(folder, rounds, settings=(), *, scores=None, tied=False):
    tree = {"rounds": rounds, "telemetry": {"report": False, "tensorboard": False}}
    tree["training"] = {"steps": 2, "batch_size": 4, "optimizer": {"name": "SGD", "lr": 0.01}}
    given = {
        "config": hpc_fl.make_config(tree, settings),
        "model": lambda: net(tied=tied),
        "dataset": hpc_fl.from_torch({"a": ROWS, "b": ROWS[:12]}, ROWS),
        "run_dir": folder,
        "resume": True,
    }
    if scores is not None:
        given["evaluate"] = lambda _model, _batches, context: {"loss": scores[context.round]}
    return given


def elements_in(folder):
    return sum(
        tensor.numel() for file in folder.rglob("*.safetensors") for tensor in load_file(file).values()
    )


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("ranks", "settings", "rest"),
    [
        (1, [], 0),
        (1, ["training.dtype=bfloat16"], 82_587),
        (2, ["training.personal=[2.weight]"], 199 * 199),
        (2, ["exchange.topology=ring"], 0),
        (2, ["parallel.stages=2", "parallel.party_ranks=2", "parallel.microbatches=1"], 0),
    ],
)
def test_a_checkpoint_stores_only_the_weights_that_its_model_file_lacks(ranks, settings, rest, tmp_path):
    def on_rank(transport):
        session = Session(transport=transport, **arguments(tmp_path, 2, settings))
        session.run()
        return session.federation.snapshot().tensors["params"]

    params = run_ranks(ranks, on_rank)[0]
    stored = load_file(find_checkpoint(tmp_path) / "server.safetensors")
    assert sum(tensor.numel() for name, tensor in stored.items() if name.startswith("params")) == rest
    read = CheckpointStore(tmp_path / "checkpoints").read(solo(), [])
    assert torch.equal(read.tensors["params"], params)


def test_an_altered_model_file_damages_its_checkpoint(tmp_path):
    hpc_fl.train(**arguments(tmp_path, 1))
    (tmp_path / "model.safetensors").write_bytes(b"the user's own")
    store = CheckpointStore(tmp_path / "checkpoints", warn=print)
    assert store.read(solo(), []).round == 1

    file = find_checkpoint(tmp_path) / "model.safetensors"
    file.write_bytes(file.read_bytes()[:-1] + b"\x01")
    with pytest.raises(CheckpointError, match=r"model\.safetensors was altered"):
        store.read(solo(), [])


def test_a_best_last_round_takes_no_room_and_outlasts_its_checkpoint(tmp_path):
    scores = [9, 3, 2, 5, 6, 1]
    settings = ["checkpoint.every=1", "checkpoint.keep=1"]
    root = tmp_path / "checkpoints"
    for _ in range(2):  # The second call has no round left.
        result = hpc_fl.train(**arguments(tmp_path, 2, settings, scores=scores, tied=True))
        expected = result.model.state_dict()
        model_size = sum(tensor.numel() for tensor in expected.values())
        assert elements_in(tmp_path) // model_size == 2
        assert find_checkpoint(tmp_path, "best") == root / "round-00000002"

    hpc_fl.train(**arguments(tmp_path, 4, settings, scores=scores, tied=True))
    assert layout.rounds(root) == [4]
    best = find_checkpoint(tmp_path, "best")
    torch.testing.assert_close(read_model(best), dict(expected), rtol=0, atol=0)
    assert sorted(expected.keys() - load_file(best / "model.safetensors").keys()) == ["4.weight"]

    hpc_fl.train(**arguments(tmp_path, 5, settings, scores=scores, tied=True))
    assert find_checkpoint(tmp_path, "best") == root / "round-00000005"
    assert layout.rounds(root / "best") == []


def test_a_damaged_best_checkpoint_is_forgotten_when_its_round_is_trained_again(tmp_path):
    settings = ["checkpoint.every=1"]
    hpc_fl.train(**arguments(tmp_path, 2, settings, scores=[9, 3, 2]))
    (find_checkpoint(tmp_path) / "model.safetensors").unlink()
    hpc_fl.train(**arguments(tmp_path, 2, settings, scores=[9, 3, 4]))
    assert find_checkpoint(tmp_path, "best").name == "round-00000001"
