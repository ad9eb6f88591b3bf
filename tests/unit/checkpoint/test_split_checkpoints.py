"""A model that is split over ranks is saved, resumed under any other split, exported and handed out whole."""

import itertools
import shutil
from contextlib import suppress
from copy import deepcopy
from threading import get_ident

import pytest
import torch
from laws.training_laws import config
from safetensors.torch import load_file, save_model
from torch import nn

import hpc_fl
from hpc_fl.checkpoint import CheckpointStore, files, layout, lazy, tensor_file
from hpc_fl.checkpoint.model_file import find_checkpoint, read_party
from hpc_fl.checkpoint.split import remote
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.engine.session import Session
from hpc_fl.errors import CheckpointError

TRAINING = {"steps": 4, "batch_size": 16}
ADAM = {**TRAINING, "optimizer": {"name": "Adam", "lr": 0.01}, "keep_optimizer": True}
STREAMING = {"name": "diloco", "fragments": 2, "delay": 1}


@pytest.fixture(autouse=True)
def _tiny_chunks(monkeypatch):
    monkeypatch.setattr(lazy, "CHUNK", 50)
    monkeypatch.setattr(tensor_file, "_SMALL", 0)


def plain():
    return nn.Sequential(nn.Linear(5, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 3))


def normalised():
    """The statistics are on one rank only, and together as long as the first bias."""
    hidden = nn.Sequential(nn.Linear(8, 4, bias=False), nn.BatchNorm1d(4))
    return nn.Sequential(nn.Linear(5, 8), nn.Tanh(), hidden, nn.Tanh(), nn.Linear(4, 3))


def tied():
    model = nn.Sequential(nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 3))
    model[2].weight = model[0].weight
    model[4].bias.requires_grad_(False)
    return model


def settings(cut, **changes):
    parallel = {"party_ranks": 2, "microbatches": 1, "cuts": [cut]} if cut else {}
    return config(
        **{"parties": 2, "partition": "shuffle", "training": TRAINING, **changes}, parallel=parallel
    )


def on_ranks(folder, cut, model, action=Session.run, groups=1, **changes):
    """Start or resume a run, split before the layer ``cut``; return each rank's ``action(session)``."""

    def work(transport):
        return action(Session(settings(cut, **changes), transport, model=model, run_dir=folder, resume=True))

    return run_ranks(groups * (2 if cut else 1), work, 120)


def stored(folder):
    return CheckpointStore(folder / "checkpoints").read(solo(), range(2))


def snapshot_of(session):
    """Return the restored state, after logging the warnings that a run shows at its start."""
    session._emit_beginning()
    return session.federation.snapshot()


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {"strategy": "fedavgm", "training": {**ADAM, "buffers": {"*running*": "local"}}},
        {"exchange": {"topology": "ring"}, "training": ADAM},
    ],
    ids=["local buffers", "gossip"],
)
def test_a_run_that_changes_its_split_equals_an_unsplit_run(changes, tmp_path, caplog):
    on_ranks(tmp_path / "whole", None, normalised, rounds=4, **changes)
    for rounds, cut in enumerate([None, "2", "4", None], 1):
        on_ranks(tmp_path / "split", cut, normalised, rounds=rounds, **changes)
    found = stored(tmp_path / "split")
    expected = stored(tmp_path / "whole")
    for state in (*found.parties.values(), *expected.parties.values()):
        state.pop("drift.watch", None)  # Each rank watches its own layers.
    torch.testing.assert_close((found.tensors, found.parties), (expected.tensors, expected.parties))
    torch.testing.assert_close(
        *(load_file(tmp_path / one / "model.safetensors") for one in ("split", "whole"))
    )
    assert "is reset" not in caplog.text


@pytest.mark.slow
def test_both_residuals_of_sharded_onebit_follow_another_split(tmp_path, caplog):
    changes = {"groups": 2, "rounds": 2, "exchange": {"codec": {"name": "onebit", "block": 64}}}
    on_ranks(tmp_path, "2", plain, **changes)
    written = stored(tmp_path).parties
    for party, snapshot in enumerate(on_ranks(tmp_path, None, plain, snapshot_of, **changes)):
        state = {name.removeprefix("exchange.update."): one for name, one in written[party].items()}
        for rank, offset in enumerate((0, 5 * 8 + 8)):
            shard = state[f"server@{rank}/2"]
            place = state.get(f"place@{rank}/2", state.get("place"))
            assert shard.any()
            state["residual"].narrow(0, offset + place[0], len(shard)).add_(shard)
        assert torch.equal(snapshot.parties[party]["exchange.update.residual"], state["residual"])
    assert "is reset" not in caplog.text


@pytest.mark.slow
def test_fragments_keep_residuals_and_updates_in_flight_under_another_split(tmp_path, caplog):
    exchange = {"codec": "onebit", "collective": "allgather"}
    changes = {"rounds": 2, "strategy": STREAMING, "exchange": exchange, "checkpoint": {"every": 1}}
    on_ranks(tmp_path, "2", plain, **changes)
    shutil.rmtree(find_checkpoint(tmp_path, 2))
    before = stored(tmp_path)
    after = on_ranks(tmp_path, "4", plain, snapshot_of, **changes)[0]
    names = [f"exchange.{fragment}.update.residual@{rank}/2" for rank in (0, 1) for fragment in (0, 1)]
    old, new = ([one.parties[1][name] for name in names] for one in (before, after))
    assert torch.equal(torch.cat(old), torch.cat(new))
    in_flight = torch.cat([torch.full(part.shape, index % 2 == 1) for index, part in enumerate(old)])
    assert torch.equal(before.tensors["params"] != after.tensors["params"], in_flight)
    assert not after.tensors["streams.due"].any()
    assert "without their delay" in caplog.text
    assert "is reset" not in caplog.text


def rewrite_in_format_3(folder, on_first_rank=2):
    """Number the stored optimiser state per rank, and forget the split."""
    old = stored(folder)
    old.format = 3
    del old.meta["owners"]
    for state in old.parties.values():
        for name in [name for name in state if name.startswith("optimizer.")]:
            _, index, key = name.split(".")
            rank = int(int(index) >= on_first_rank)
            state[f"optimizer.{int(index) - on_first_rank * rank}.{key}@{rank}/2"] = state.pop(name)
    CheckpointStore(folder / "checkpoints").write(old, solo())


@pytest.mark.slow
def test_optimiser_state_of_format_3_resumes_with_its_split_and_warns_with_another(tmp_path, caplog):
    on_ranks(tmp_path, "2", plain, rounds=1, training=ADAM)
    expected = stored(tmp_path)
    rewrite_in_format_3(tmp_path)
    found = on_ranks(tmp_path, "2", plain, snapshot_of, training=ADAM)[0]
    torch.testing.assert_close(found.parties, expected.parties, rtol=0, atol=0)
    on_ranks(tmp_path, None, plain, rounds=2, training=ADAM)
    assert "this state is reset: optimizer.0" in caplog.text


def test_optimiser_state_of_format_3_never_goes_to_another_layer_of_the_same_shape(tmp_path, caplog):
    def uniform():
        return nn.Sequential(*(nn.Linear(5, 5) for _ in range(3)))

    data = {"name": "synthetic", "samples": 50, "shape": [5], "classes": 5, "test_samples": 10}
    on_ranks(tmp_path, "2", uniform, rounds=1, training=ADAM, data=data)
    rewrite_in_format_3(tmp_path, 4)
    found = on_ranks(tmp_path, "1", uniform, snapshot_of, training=ADAM, data=data)[0]
    assert not any(found.parties.values())
    assert "this state is reset: optimizer.0" in caplog.text


@pytest.mark.every_case
@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ({"groups": 2, "exchange": {"codec": {"name": "onebit", "block": 64}}}, "exchange.update.server"),
        ({"strategy": STREAMING, "exchange": {"codec": "topk", "collective": "allgather"}}, "exchange.0"),
    ],
    ids=["shards", "fragments"],
)
def test_exchange_state_of_format_3_is_reset_only_under_other_cuts(changes, name, tmp_path, caplog):
    on_ranks(tmp_path, "2", plain, rounds=1, **changes)
    rewrite_in_format_3(tmp_path)
    on_ranks(tmp_path, "2", plain, snapshot_of, **changes)
    assert "is reset" not in caplog.text
    on_ranks(tmp_path, "4", plain, rounds=2, **changes)
    assert f"this state is reset: {name}" in caplog.text


@pytest.mark.slow
def test_damage_to_one_party_sends_all_ranks_back_to_the_previous_checkpoint(tmp_path):
    changes = {"groups": 2, "rounds": 2, "training": ADAM, "checkpoint": {"every": 1}}
    on_ranks(tmp_path, "2", plain, **changes)
    file = find_checkpoint(tmp_path) / "parties-0002.safetensors"
    file.write_bytes(file.read_bytes()[:-4] + bytes(4))
    assert on_ranks(tmp_path, "2", plain, lambda session: session.federation.round, **changes) == [1] * 4


@pytest.mark.slow
def test_a_resume_without_rounds_keeps_an_intact_checkpoint_and_repairs_a_damaged_model(tmp_path):
    # The model file does not have the float32 values of bf16 weights, so a resume does not depend on it.
    changes = {"rounds": 1, "exchange": {"codec": "lowrank"}, "training": {"dtype": "bfloat16"}}
    (expected,) = on_ranks(tmp_path, None, plain, **changes)
    folder = find_checkpoint(tmp_path)
    before = {file: file.read_bytes() for file in folder.iterdir()}
    results = on_ranks(tmp_path, "2", plain, **changes)  # this split cannot use the stored factors
    assert {file: file.read_bytes() for file in folder.iterdir()} == before
    model = folder / "model.safetensors"
    model.unlink()
    model.write_bytes(before[model][:-4] + bytes(4))
    for result in results + on_ranks(tmp_path, "2", plain, **changes):
        torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0)


def test_an_optimiser_made_before_a_split_run_trains_the_result(tmp_path):
    modules = [tied(), tied()]
    optimizers = [torch.optim.SGD(module.parameters(), lr=1.0) for module in modules]

    def train(transport):
        module = modules[transport.rank]
        asked = settings("4", rounds=1)
        return hpc_fl.train(asked, model=lambda: module, transport=transport, run_dir=tmp_path).model

    assert run_ranks(2, train) == modules
    for module, optimizer in zip(modules, optimizers, strict=True):
        torch.testing.assert_close(dict(module.state_dict()), load_file(tmp_path / "model.safetensors"))
        assert [*map(id, module.parameters())] == [*map(id, optimizer.param_groups[0]["params"])]
        assert module[2].weight is module[0].weight


@pytest.mark.slow
def test_an_elastic_run_of_an_existing_module_survives_a_death_during_a_checkpoint(tmp_path, monkeypatch):
    changes = {"rounds": 3, "training": ADAM, "checkpoint": {"every": 1}}
    initial = tied()
    (expected,) = on_ranks(tmp_path / "whole", None, lambda: deepcopy(initial), **changes)
    read_range = remote.read_range
    dying = {}

    def read_or_die(*args):
        if layout.rounds(tmp_path / "split" / "checkpoints") and (world := dying.get(get_ident())):
            world.leave()
            raise SystemExit
        return read_range(*args)

    def train(transport):
        if transport.rank == 3:
            dying[get_ident()] = transport
        module = deepcopy(initial)
        asked = settings("4", **changes)
        with suppress(SystemExit):
            options = {"transport": transport, "run_dir": tmp_path / "split", "elastic": True}
            return hpc_fl.train(asked, model=lambda: module, **options).model.state_dict()

    monkeypatch.setattr(remote, "read_range", read_or_die)
    monkeypatch.setattr("hpc_fl.comm.runtime.ulfm", lambda: True)
    first, second, spare, dead = run_ranks(4, train, 120)
    assert spare is dead is None
    torch.testing.assert_close([first, second], [expected.model.state_dict()] * 2)


def test_a_party_model_is_exported_with_its_ties(tmp_path):
    on_ranks(tmp_path, "2", tied, rounds=1, parties=4, exchange={"topology": "ring"})
    model = tied()
    model.load_state_dict(read_party(find_checkpoint(tmp_path), "1"))
    flat = torch.cat([one.flatten() for one in model.parameters() if one.requires_grad])
    assert torch.equal(flat, stored(tmp_path).parties[1]["own.model"])


@pytest.mark.slow
def test_every_rank_gets_a_whole_module_that_outlives_the_run_folder(tmp_path):
    folder = tmp_path / "run"

    def train(transport):
        return hpc_fl.train(
            settings("2", rounds=1), model=tied, transport=transport, run_dir=folder, resume=True
        )

    results = run_ranks(2, train) + run_ranks(2, train)  # the second run has no rounds left
    expected = {name: one.clone() for name, one in load_file(folder / "model.safetensors").items()}
    shutil.rmtree(folder)
    for model in (result.model for result in results):
        torch.testing.assert_close(dict(model.state_dict()), expected, rtol=0, atol=0)
        assert model[2].weight is model[0].weight
        assert not model[4].bias.requires_grad
        model(torch.ones(2, 5)).sum().backward()
        torch.optim.SGD(model.parameters(), lr=1.0).step()
        save_model(model, tmp_path / "tuned.safetensors")


@pytest.fixture
def separate_folders(monkeypatch, tmp_path):
    """Give each rank a folder that the others do not use, as on nodes without a shared file system."""

    def own_folder(_first, _own, transport, _note, **_options):
        (folder := tmp_path / str(transport.rank)).mkdir(exist_ok=True)
        return folder, transport.split(transport.rank)

    monkeypatch.setattr("hpc_fl.engine.session.storage.common_folder", own_folder)


@pytest.mark.slow
def test_a_party_resumes_with_another_split_without_a_shared_file_system(tmp_path, request):
    (expected,) = on_ranks(tmp_path / "whole", None, plain, rounds=2, training=ADAM)
    request.getfixturevalue("separate_folders")
    on_ranks(tmp_path / "0", "2", plain, rounds=1, training=ADAM)
    for result in on_ranks(tmp_path / "0", "4", plain, rounds=2, training=ADAM):
        torch.testing.assert_close(result.model.state_dict(), expected.model.state_dict())


@pytest.mark.parametrize("failure", ["midway", "no folder on one file system"])
def test_a_full_disk_is_an_error_on_every_rank(failure, tmp_path, monkeypatch, request):
    begin = layout.begin

    def failing_begin(root, round_):
        if root.parent.name == "1":
            raise OSError(28, "No space left on device")
        return begin(root, round_)

    def failing_chunks(tensors):
        yield from itertools.islice(files.tensor_chunks(tensors), 3)
        raise OSError(28, "No space left on device")

    def fails(session):
        with pytest.raises(CheckpointError, match="No space left"):
            session.run()

    if failure == "midway":
        monkeypatch.setattr("hpc_fl.checkpoint.store.tensor_chunks", failing_chunks)
    else:
        request.getfixturevalue("separate_folders")
        monkeypatch.setattr(layout, "begin", failing_begin)
    on_ranks(tmp_path / "0", "2", plain, fails, rounds=1)
