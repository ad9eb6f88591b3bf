"""Stored runs that their releases computed differently open whole, and learn on with today's arithmetic."""

import json
import shutil
from contextlib import chdir

import pytest
import torch
from safetensors.torch import load_file
from support.dying_ranks import Death, train_with_deaths
from support.trigger_runs import RUNS, settings_of

from hpc_fl import make_config, train
from hpc_fl.checkpoint import CheckpointStore
from hpc_fl.checkpoint.model_file import find_checkpoint
from hpc_fl.cli.app import load
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.session import Session

pytestmark = pytest.mark.every_case

NOTICE = "continues with today's arithmetic"
NOT_RESTORED = {
    "90a5711e/from_choco": (".energy",),
    "90a5711e/from_lookahead": (".trend", ".residual"),
    "d2424352/unrotated_gossip": ("params",),  # The parties' mean, which another placement rounds otherwise.
}
"""The endings of the stored tensors that are computed again, or that only the earlier gossip method had."""


@pytest.fixture
def copy_of(tmp_path, released_run):
    """Copies a run into a working directory in which the paths of its configuration hold."""

    def copy(key):
        commit, _, name = key.partition("/")
        shutil.copytree(released_run(f"{commit}/triggers"), tmp_path / "triggers")
        return tmp_path / "triggers" / name

    with chdir(tmp_path):
        yield copy


def resume(folder, rounds):
    """Return each rank's state as it was restored, and the result of rank 0."""
    config = load([f"rounds={rounds}"], folder)

    def on_rank(transport):
        session = Session(config, transport, run_dir=folder, resume=True)
        snapshot = session.federation.snapshot()
        restored = {name: tensor.clone() for name, tensor in named(snapshot).items()}
        return restored, session.run()

    (first, result), (second, _) = run_ranks(2, on_rank, 120)
    return first | second, result


def named(snapshot):
    tensors = dict(snapshot.tensors)
    for party, state in snapshot.parties.items():
        tensors |= {f"{party}/{name}": tensor for name, tensor in state.items()}
    return tensors


def checkpoint(folder):
    parties = RunDir(folder).kept_config().parties
    return CheckpointStore(folder / "checkpoints").read(solo(), range(parties))


def last_record(folder):
    return json.loads((folder / "metrics.jsonl").read_text().splitlines()[-1])


@pytest.mark.parametrize("key", RUNS)
def test_a_run_opens_whole_learns_on_and_gets_one_notice(key, copy_of):
    folder = copy_of(key)
    stored = named(checkpoint(folder))
    stored = {name: tensor for name, tensor in stored.items() if not name.endswith(NOT_RESTORED.get(key, ()))}
    stored_loss = last_record(folder)["loss"]

    restored, _ = resume(folder, 6)
    assert stored.keys() <= restored.keys()
    torch.testing.assert_close({name: restored[name] for name in stored}, stored, rtol=0, atol=0)

    # The second resume reads a checkpoint of today's format.
    _, result = resume(folder, 10)
    assert result.outcome.rounds_done == 10
    assert result.loss < 0.97 * stored_loss
    is_before_format_12 = RunDir(folder).facts()["format"] < 12
    assert (folder / "events.jsonl").read_text().count(NOTICE) == int(is_before_format_12)


@pytest.mark.parametrize(
    ("key", "name", "changes"),
    [
        ("47aaa50f/frozen_by_trial", "0.weight", False),
        ("0d6498c9/uncalled_norm", "uncalled.running_var", False),
        ("d2424352/frozen_norm", "0.1.running_var", True),
    ],
)
def test_the_checkpoint_says_which_tensors_are_shared(key, name, changes, copy_of):
    folder = copy_of(key)
    stored = load_file(folder / "model.safetensors")[name]
    _, result = resume(folder, 5)
    assert (name in dict(checkpoint(folder).meta["model"]["trained"])) == changes
    assert torch.equal(result.model.state_dict()[name], stored) != changes


def test_each_party_keeps_a_frozen_parameter_that_changes_from_now_on(copy_of):
    folder = copy_of("90a5711e/teacher")
    resume(folder, 5)
    teachers = [state["buffer.teacher.weight"] for state in checkpoint(folder).parties.values()]
    assert len({teacher.numpy().tobytes() for teacher in teachers}) == 4


def test_the_best_score_starts_again_under_another_monitor(copy_of):
    folder = copy_of("d2424352/frozen_norm")
    store = CheckpointStore(folder / "checkpoints")
    snapshot = checkpoint(folder)
    assert snapshot.meta["monitor"] == ["accuracy", 1]
    snapshot.meta["best"] = 2.0  # No accuracy beats this.
    store.write(snapshot, solo())

    resume(folder, 8)
    meta = checkpoint(folder).meta
    later = [record["own_accuracy"] for record in read_jsonl(folder / "metrics.jsonl")[snapshot.round :]]
    assert (meta["monitor"], meta["best"]) == (["own_accuracy", 1], max(later))
    best_round = snapshot.round + 1 + later.index(max(later))
    assert find_checkpoint(folder, "best").name == f"round-{best_round:08d}"


def test_an_elastic_run_survives_a_loss_without_replicas_of_its_optimiser_state(copy_of):
    folder = copy_of("ae29da1e/inner_state")
    stored_loss = last_record(folder)["loss"]
    config = load(["rounds=10", "elastic.enabled=true"], folder)
    run = train_with_deaths(2, config, folder, {1: Death(7)}, resume=True)
    assert run.recoveries[-1] == {"source": "memory", "lost_rounds": 0, "dropped_residuals": ["worker1"]}
    assert last_record(folder)["loss"] < stored_loss
    assert (folder / "events.jsonl").read_text().count(NOTICE) == 1


@pytest.mark.parametrize(
    ("name", "loss"),
    [
        ("float64", 0.2044954004290048),
        ("table_rate", 0.02997590776067227),
    ],
)
def test_a_run_of_format_15_reaches_the_loss_of_its_own_release(name, loss, copy_of):
    _, result = resume(copy_of(f"096ede1e/{name}"), 10)
    assert result.loss == pytest.approx(loss, rel=1e-4)


@pytest.mark.every_case
@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_a_run_of_format_15_keeps_its_counters(has_checkpoint, copy_of):
    """Its release scored the last party's counter, so only the training loss can be compared."""
    folder = copy_of("096ede1e/attributes")
    if not has_checkpoint:  # The run died before its first.
        shutil.rmtree(folder / "checkpoints")
        for name in ("metrics.jsonl", "events.jsonl", "model.safetensors"):
            (folder / name).unlink(missing_ok=True)
    resume(folder, 10)
    assert last_record(folder)["train_loss"] == pytest.approx(0.25283199548721313, rel=1e-4)


def test_only_a_new_run_lowers_the_rate_for_the_stored_table(copy_of, tmp_path):
    folder = copy_of("096ede1e/table_rate")
    resume(folder, 5)
    train(make_config(settings_of("096ede1e/table_rate")), run_dir=tmp_path / "new")
    assert "limit_lr: SGD's rate" not in (folder / "events.jsonl").read_text()
    assert "limit_lr: SGD's rate" in (tmp_path / "new" / "events.jsonl").read_text()
