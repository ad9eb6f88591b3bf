"""Partly frozen models: their normalisation layers stay frozen, and a resumed run recognises them."""

import json

import pytest
import torch
from laws.training_laws import QUIET
from torch import nn

import hpc_fl
from hpc_fl.checkpoint import CheckpointStore, export_model
from hpc_fl.checkpoint.model_file import read_model
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.errors import CheckpointError

DATA = {"name": "synthetic", "samples": 96, "shape": [6], "classes": 3, "test_samples": 20}


def train(model, folder, rounds=2, ranks=1, local=None, **changes):
    settings = {"rounds": rounds, "parties": 2, "data": DATA, "partition": "shuffle", "telemetry": QUIET}
    config = hpc_fl.make_config(settings | changes)
    options = {"model": model, "run_dir": folder, "resume": True, "local": local}
    return run_ranks(ranks, lambda transport: hpc_fl.train(config, transport=transport, **options))[0]


def probe(*, frozen=True, evaluating=True, affine=True):
    backbone = nn.Sequential(nn.Linear(6, 5), nn.BatchNorm1d(5, affine=affine), nn.ReLU())
    return nn.Sequential(backbone.requires_grad_(not frozen).train(not evaluating), nn.Linear(5, 3))


def own_loop(model, batches, context):
    optimizer = context.optimizer(model.train()[1].parameters())
    for x, y in batches:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def keeps_statistics(result):
    return not result.model[0][1].running_mean.any()


@pytest.mark.parametrize(
    "changes",
    [
        {"training": {"executor": "vmap"}},
        {"local": own_loop},
        {"exchange": {"topology": "ring"}, "ranks": 2},
        {"parallel": {"stages": 2, "trace": True}},
        {"parallel": {"party_ranks": 2}, "ranks": 2},
    ],
    ids=["vmap", "local", "gossip", "stages", "party_ranks"],
)
def test_a_frozen_norm_in_evaluation_mode_trains_as_in_the_plain_loop(changes, tmp_path):
    plain = train(probe, tmp_path / "plain", training={"executor": "loop"})
    found = train(probe, tmp_path / "run", **changes)
    assert keeps_statistics(plain)
    assert keeps_statistics(found)
    torch.testing.assert_close(found.model[1].weight, plain.model[1].weight)
    assert found.model.train()[0][1].training, "the returned model is an ordinary one"


@pytest.mark.parametrize(
    ("options", "kept"),
    [({"affine": False}, True), ({"frozen": False}, False), ({"evaluating": False}, False)],
)
def test_a_norm_stays_only_if_it_is_both_frozen_and_in_evaluation_mode(options, kept, tmp_path):
    assert keeps_statistics(train(lambda: probe(**options), tmp_path)) == kept


def test_a_run_that_began_by_training_its_frozen_norms_continues_so(tmp_path):
    whole = train(lambda: probe(evaluating=False), tmp_path / "whole", rounds=3)
    train(lambda: probe(evaluating=False), tmp_path / "run")
    torch.testing.assert_close(
        train(probe, tmp_path / "run", rounds=3).model.state_dict(), whole.model.state_dict()
    )


@pytest.mark.parametrize("training", [{}, {"buffers": {"*": "local"}}], ids=["constant", "with a rule"])
def test_a_frozen_norm_stays_in_evaluation_mode_after_a_resume(training, tmp_path):
    train(probe, tmp_path, training=training)
    assert keeps_statistics(train(probe, tmp_path, rounds=3, training=training))


class HeadOnly(nn.Sequential):
    def state_dict(self, *args, **kwargs):
        return {name: value for name, value in super().state_dict(*args, **kwargs).items() if name[0] != "0"}

    def load_state_dict(self, state, **_):
        return super().load_state_dict(state, strict=False)


def test_a_model_whose_state_dict_omits_its_frozen_norm_resumes(tmp_path):
    train(lambda: HeadOnly(*probe()), tmp_path)
    assert keeps_statistics(train(lambda: HeadOnly(*probe()), tmp_path, rounds=3))


def blocks(frozen=0, base=0.0, wide=False, table=1.0):
    model = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 3))
    model[frozen].requires_grad_(False).weight.data[2, 3] += base
    model[4].register_parameter("spare", nn.Parameter(torch.zeros((3, 2) if wide else (2, 3))))
    model[4].register_buffer("table", table * torch.arange(5.0))
    return model


def as_format_6(folder):
    """Give the newest checkpoint a whole model, and no description of it."""
    store = CheckpointStore(folder / "checkpoints")
    snapshot = store.read(solo(), range(2))
    snapshot.model = read_model(store.model_file(snapshot.round).parent)
    snapshot.format = 6
    del snapshot.meta["model"], snapshot.meta["frozen"]
    store.write(snapshot, solo())


@pytest.mark.parametrize("earlier", [False, True])
@pytest.mark.parametrize(
    ("other", "named"),
    [
        ({"frozen": 2}, "only the stored model trains 2.weight, 2.bias"),
        ({"base": 1e-6}, "the frozen 0.weight had other values"),
        ({"wide": True}, r"4.spare .*shape"),
        ({"table": 1.01}, "the frozen 4.table had other values"),
    ],
)
def test_a_resume_with_another_model_names_the_difference_and_changes_nothing(
    other, named, earlier, tmp_path
):
    first = train(blocks, tmp_path)
    if earlier:
        as_format_6(tmp_path)
    with pytest.raises(CheckpointError, match=named):
        train(lambda: blocks(**other), tmp_path, rounds=3)
    assert "resumed" not in json.loads((tmp_path / "versions.json").read_text())
    assert train(blocks, tmp_path).loss == first.loss


def loaded(seeds, width):
    """Return a model function whose frozen layer and table differ in each call, and so on each rank."""

    def model():
        layers = (
            nn.Linear(6, width),
            nn.Linear(width, 6),
            nn.Linear(6, 6).requires_grad_(False),
            nn.Linear(6, 3),
        )
        seed = seeds.pop()
        layers[2].weight.data.add_(0.01 * seed)
        layers[2].register_buffer("table", torch.full((2,), 1.0 + seed))
        return nn.Sequential(*layers)

    return model


@pytest.mark.parametrize(
    ("width", "earlier", "changes"),
    [
        (40, False, {"ranks": 2}),  # So small a frozen share is in each checkpoint.
        (4, False, {"ranks": 2, "parallel": {"party_ranks": 2, "cuts": ["2"]}}),
        (4, False, {"strategy": "ensemble"}),
        (4, True, {}),
    ],
)
def test_the_key_that_a_refusal_names_resumes_with_the_stored_frozen_weights(
    width, earlier, changes, tmp_path
):
    first = loaded([0] * 4, width)
    other = loaded([1, 2, 3, 4], width)
    folder = tmp_path / "run"
    whole = train(first, tmp_path / "whole", **changes)
    train(first, folder, rounds=1, **changes)
    if earlier:
        as_format_6(folder)
    if "ranks" not in changes:
        with pytest.raises(CheckpointError, match=r"set checkpoint\.load_frozen=true"):
            train(other, folder, **changes)
    resumed = train(other, folder, checkpoint={"load_frozen": True}, **changes)
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)
    assert resumed.loss == whole.loss
    assert export_model(folder).read_bytes() == export_model(whole.run_dir).read_bytes()
    assert "other values for the frozen 2.weight, 2.table" in (folder / "events.jsonl").read_text()


def test_frozen_weights_that_the_folder_lacks_are_refused_with_and_without_the_key(tmp_path):
    model = loaded([1, 2, 3], 4)
    train(model, tmp_path, rounds=1, checkpoint={"frozen": False})
    for loads in (False, True):
        with pytest.raises(CheckpointError, match="no copy of these weights"):
            train(model, tmp_path, checkpoint={"load_frozen": loads})


def test_a_resume_accepts_another_split_a_compiled_wrapper_and_a_table_with_other_rounding(tmp_path):
    def wrapped():
        model = nn.Sequential()
        model.add_module("_orig_mod", blocks(table=1 + 2e-7))  # as torch.compile names it
        return model

    train(blocks, tmp_path, ranks=2, parallel={"party_ranks": 2})
    assert train(wrapped, tmp_path, rounds=3).outcome.rounds_done == 3
