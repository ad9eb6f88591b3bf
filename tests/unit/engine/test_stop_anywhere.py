"""A run that is stopped and resumed, wherever and however often, ends as an uninterrupted one does."""

from pathlib import Path

import pytest
from laws.training_laws import config

import hpc_fl
from hpc_fl.checkpoint import export_model, layout
from hpc_fl.comm.runtime import StopSignals
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.engine.session import Session
from hpc_fl.errors import HpcFlError

# The loss falls, and the run asks for the highest. Round 2 is therefore the best evaluation and round 6 ends
# the patience. A stop evaluates round 1 too, which would beat round 2.
SETTINGS = {
    "rounds": 9,
    "parties": 3,
    "training": {"steps": 2, "batch_size": 16, "executor": "loop"},
    "evaluate": {"every": 2, "monitor": "worse", "mode": "max"},
    "checkpoint": {"every": 3},
    "stop": {"patience": 2},
}
METRICS = {
    "worse": lambda outputs, targets: float(-outputs.log_softmax(1).gather(1, targets[:, None]).mean())
}
MODES = {
    "topk": (1, {"strategy": "fedavgm", "exchange": {"codec": "topk"}}),
    "gossip": (2, {"exchange": {"topology": "ring", "codec": "onebit"}}),
    "overlap": (1, {"exchange": {"overlap": True}}),
    "streaming to the last round": (1, {"strategy": {"name": "diloco", "fragments": 2}, "rounds": 5}),
    "fedavg": (1, {}),
}


class StopsIn(hpc_fl.Callback):
    """Asks for a stop whenever a hook is called."""

    def __init__(self, name, signals):
        hook = getattr(self, name)
        setattr(self, name, lambda *arguments: signals.ask("a test") or hook(*arguments))


def job(folder, hook=None, ranks=1, **changes):
    def on_rank(transport):
        signals = StopSignals()
        callbacks = [StopsIn(hook, signals)] if hook and transport.rank == ranks - 1 else []
        given = {"run_dir": folder, "resume": True, "callbacks": callbacks, "metrics": METRICS}
        session = Session(config(**SETTINGS | changes), transport, **given)
        result = session.run(signals)
        session.close()
        return result

    return run_ranks(ranks, on_rank)[0]


def ending(result):
    folder = result.run_dir
    outcome = result.outcome
    return {
        "outcome": (outcome.rounds_done, outcome.reason, result.loss, result.initial_scores.loss),
        "records": [one["round"] for one in read_jsonl(folder / "metrics.jsonl")],
        "best": (layout.best_folder(folder / "checkpoints").name, export_model(folder, "best").read_bytes()),
        "returned": [one.tolist() for one in result.model.parameters()],
        "exported": (folder / "model.safetensors").read_bytes(),
    }


@pytest.mark.parametrize(
    ("mode", "hook", "rounds"),
    [
        ("topk", "register_state", [1, 2, 3, 4, 5, 6]),  # during assembly, with the first evaluation
        ("streaming to the last round", "before_round", [1, 2, 3, 4, 5]),
        ("gossip", "after_evaluation", [2, 4, 6]),
        ("overlap", "checkpoint_meta", [3, 6]),
        ("fedavg", "after_run", [6]),  # before the export
    ],
)
def test_stops_change_neither_the_last_round_nor_the_weights_nor_the_best(mode, hook, rounds, tmp_path):
    ranks, changes = MODES[mode]
    whole = ending(job(tmp_path / "whole", None, ranks, **changes))
    for expected in rounds:
        result = job(tmp_path / "stopped", hook, ranks, **changes)
        assert (result.outcome.rounds_done, bool(result.outcome.stopped)) == (expected, expected < rounds[-1])
        assert hook == "checkpoint_meta" or export_model(result.run_dir, "best").exists()
    assert ending(result) == whole
    assert ending(job(tmp_path / "stopped", hook, ranks, **changes)) == whole  # No round is left.


class Killed(BaseException):
    pass


@pytest.mark.parametrize("file", ["checkpoints/best.json", "model.safetensors"])
def test_a_kill_after_the_last_checkpoint_loses_no_file(file, tmp_path, monkeypatch):
    def replace(source, target, replace=Path.replace):
        if target.match(file):
            raise Killed
        return replace(source, target)

    with monkeypatch.context() as patch:
        patch.setattr(Path, "replace", replace)
        patch.setattr(Path, "rename", replace)
        with pytest.raises(Killed):
            job(tmp_path / "killed", rounds=2)
    assert ending(job(tmp_path / "killed", rounds=2)) == ending(job(tmp_path / "whole", rounds=2))


def ruin(model, *_):
    next(model.parameters()).data.fill_(float("nan"))


def test_failed_rounds_are_counted_across_a_stop_but_not_across_the_failure(tmp_path):
    changes = {"training": {"local": f"{__name__}:ruin"}, "max_failed_rounds": 2}
    job(tmp_path, "before_round", **changes)
    with pytest.raises(HpcFlError, match="counted in 2 rounds"):
        job(tmp_path, "before_round", **changes)
    assert job(tmp_path, "before_round", **changes).outcome.rounds_done == 3
