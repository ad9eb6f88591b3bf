"""Users' metrics are exact over ranks, keep private predictions local, and can decide when a run ends."""

import pytest
import torch
from laws.batch_runs import Tagger, mlp, pad, points, tagged, train
from sklearn.metrics import f1_score, roc_auc_score

import hpc_fl
from hpc_fl.checkpoint.model_file import find_checkpoint
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.core.telemetry.tensorboard import scalars
from hpc_fl.engine.report.figures import user_metrics
from hpc_fl.engine.report.folder import read_run
from hpc_fl.errors import ConfigError, HpcFlError
from hpc_fl.training.evaluation import user_metrics as implementation

TRAIN = points(41, 0)
TEST = points(23, 1)


def arrays(_rank):
    return hpc_fl.from_arrays("points", *TRAIN, *TEST)


def f1(outputs, targets):
    return f1_score(targets, outputs.argmax(-1), average="macro")


def auroc(outputs, targets):
    return roc_auc_score(targets, outputs.softmax(-1), multi_class="ovr")


class Recall:
    """The recall of class 0, from two counts that ranks can add."""

    summable = ("found", "present")
    higher_is_better = True

    def __init__(self):
        self.found = self.present = 0

    def update(self, outputs, targets):
        self.found += int(((outputs.argmax(-1) == 0) & (targets == 0)).sum())
        self.present += int((targets == 0).sum())

    def compute(self):
        return self.found / self.present


def recall(outputs, targets):
    return float((outputs.argmax(-1)[targets == 0] == 0).float().mean())


@pytest.mark.parametrize(
    "options",
    [{}, {"ranks": 4}, {"ranks": 2, "exchange": {"topology": "ring"}}, {"ranks": 2, "strategy": "ensemble"}],
    ids=["alone", "4 ranks", "gossip", "ensemble"],
)
def test_metrics_equal_those_of_the_whole_test_set(tmp_path, options):
    metrics = {"f1": f1, "recall": Recall(), "more": lambda *batch: {"auroc": auroc(*batch)}}
    result = train(tmp_path, mlp, arrays, metrics=metrics, **options)
    batch = result.model(TEST[0]).detach(), TEST[1]
    assert result.metrics == pytest.approx(
        {"f1": f1(*batch), "recall": recall(*batch), "more/auroc": auroc(*batch)}
    )


@pytest.mark.slow
def test_torchmetrics_objects_see_the_labelled_tokens_of_all_ranks(tmp_path):
    from torchmetrics.classification import MulticlassAUROC, MulticlassF1Score

    test = tagged(5, 1)  # Two batches, so one of the three ranks has none.
    metrics = {"f1": MulticlassF1Score(3), "auroc": MulticlassAUROC(3)}
    result = train(
        tmp_path,
        Tagger,
        lambda _: hpc_fl.from_torch(tagged(17, 0), test, collate_fn=pad),
        ranks=3,
        metrics=metrics,
    )
    batch = pad(test)
    counted = batch["labels"] != -100
    outputs = result.model.logits(batch["tokens"]).detach()[counted]
    targets = batch["labels"][counted]
    assert result.metrics == pytest.approx({"f1": f1(outputs, targets), "auroc": auroc(outputs, targets)})
    assert implementation.UserMetrics(metrics, None, None).unsummable == ["auroc"]


def test_a_configured_metric_reaches_the_records_the_trackers_and_the_report(tmp_path):
    result = train(
        tmp_path, mlp, arrays, evaluate={"metrics": {"f1": f"{__name__}:f1", "recall": f"{__name__}:Recall"}}
    )
    record = read_jsonl(tmp_path / "metrics.jsonl")[-1]
    assert record["metrics"] == result.metrics
    assert scalars(record)["metrics/f1"] == result.metrics["f1"]
    assert [axis.get_ylabel() for axis in user_metrics(read_run(tmp_path)).axes] == ["f1", "recall"]


def scripted(*values):
    """Return a metric that gives these values in turn, after one for the trial before training."""
    remaining = iter((0.0, *values))
    return lambda _outputs, _targets: next(remaining)


def test_a_monitored_metric_decides_the_best_checkpoint_and_the_patience(tmp_path):
    options = {
        "evaluate": {"monitor": "error", "mode": "min"},
        "stop": {"patience": 2},
        "checkpoint": {"every": 1},
    }
    train(tmp_path, mlp, arrays, metrics={"error": scripted(3, 1, 2)}, rounds=3, **options)
    result = train(
        tmp_path, mlp, arrays, metrics={"error": scripted(1.5, 0)}, rounds=9, resume=True, **options
    )
    assert (result.outcome.rounds_done, result.outcome.reached) == (
        4,
        "evaluations without a better error: 2",
    )
    assert find_checkpoint(tmp_path, "best").name == "round-00000002"


def test_a_run_stops_when_the_monitored_metric_reaches_its_target(tmp_path):
    options = {"evaluate": {"monitor": "f1", "mode": "max"}, "stop": {"score": 0.8}, "rounds": 5}
    result = train(tmp_path, mlp, arrays, metrics={"f1": scripted(0.5, 0.9)}, **options)
    assert (result.outcome.rounds_done, result.outcome.reached) == (2, "f1 0.9000 reached")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"evaluate": {"monitor": "f2"}}, "expected one of accuracy, loss, f1"),
        ({"evaluate": {"monitor": "f1"}}, "Set evaluate.mode"),
        ({"evaluate": {"monitor": "loss", "mode": "max"}}, "would prefer a worse loss"),
        ({"stop": {"score": 0.5}}, "without evaluate.monitor"),
    ],
)
def test_a_monitor_without_a_score_or_a_direction_is_rejected(tmp_path, options, message):
    with pytest.raises(ConfigError, match=message):
        train(tmp_path, mlp, arrays, metrics={"f1": f1}, **options)


class FailsOnClassTwo(Recall):
    def update(self, outputs, targets):
        if (targets == 2).any():
            raise KeyError("class 2")


@pytest.mark.parametrize(
    ("metric", "reason"),
    [
        (FailsOnClassTwo(), "class 2"),
        (lambda outputs, _: outputs.mean(0), "3 numbers"),
        (lambda *_: 1 / 0, "Zero"),
    ],
)
def test_a_failing_metric_ends_all_ranks_before_training(tmp_path, metric, reason):
    with pytest.raises(HpcFlError, match=f"metric 'mine' failed .*{reason}"):
        train(tmp_path, mlp, arrays, ranks=2, metrics={"mine": metric})
    assert not (tmp_path / "metrics.jsonl").exists()


def sites(rank):
    own = [list(zip(*points(count, seed), strict=True)) for count, seed in ((12, rank), (9, 10 + rank))]
    return hpc_fl.from_torch(*({f"site {rank}": part} for part in own), classes=3)


LOCAL = {"ranks": 2, "parties": 2, "data": {"name": "digits", "local": True}}


def test_sites_add_summable_state_and_refuse_to_send_predictions(tmp_path, monkeypatch):
    monkeypatch.delattr(implementation, "allgather_bytes")
    result = train(tmp_path / "sums", mlp, sites, metrics={"recall": Recall()}, **LOCAL)
    x, y = map(torch.cat, zip(points(9, 10), points(9, 11), strict=True))
    assert result.metrics["recall"] == pytest.approx(recall(result.model(x), y))
    with pytest.raises(ConfigError, match=r"metrics f1: under data\.local no prediction"):
        train(tmp_path / "gathered", mlp, sites, metrics={"f1": f1}, **LOCAL)


def test_under_secure_aggregation_each_rank_scores_the_shared_test_set_itself(tmp_path, monkeypatch):
    monkeypatch.delattr(implementation, "allgather_bytes")
    result = train(tmp_path, mlp, arrays, ranks=3, metrics={"f1": f1}, exchange={"secure": {}})
    assert result.metrics["f1"] == pytest.approx(f1(result.model(TEST[0]).detach(), TEST[1]))


@pytest.mark.parametrize(("metric", "message"), [(f1_score, "y_true"), (Recall, "got a type")])
def test_a_class_or_a_function_that_takes_the_targets_first_is_rejected(tmp_path, metric, message):
    with pytest.raises(ConfigError, match=message):
        train(tmp_path, mlp, arrays, metrics={"score": metric})


def test_the_label_owner_of_a_vertical_run_computes_the_metrics(tmp_path):
    def accuracy(outputs, targets):
        return (outputs.argmax(-1) == targets).double().mean()

    options = {"partition": "vertical", "model": "towers", "parties": 2, "ranks": 2}
    result = train(tmp_path, None, arrays, metrics={"right": accuracy}, **options)
    assert result.metrics == {"right": pytest.approx(result.accuracy)}
