"""``benchmarks.final_loss`` and ``benchmarks.nodes``: their targets, input errors, and short runs."""

from dataclasses import replace

import pytest
import torch

from benchmarks import final_loss, nodes
from benchmarks.final_loss import small_tasks, stored
from benchmarks.final_loss.job import Result, Run
from benchmarks.final_loss.simulation import simulate_compression
from benchmarks.final_loss.stored import StoredRuns
from benchmarks.final_loss.tasks import TASKS
from benchmarks.nodes.simulation import simulate
from hpc_fl.errors import ConfigError, DataError

pytestmark = pytest.mark.not_in_ci


@pytest.fixture
def text(tmp_path):
    (tmp_path / "text.txt").write_text("a rank sends few bytes. " * 90 + "0123456789" * 24)
    return str(tmp_path / "text.txt")


@pytest.fixture(autouse=True)
def _results_in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fake_training(monkeypatch, loss_of):
    """Make each run end at `loss_of(run)` with 4% of the bytes. Return the list of (run, ranks) trained."""
    trained = []

    def result_of(run, ranks):
        trained.append((run, ranks))
        return Result(loss_of(run), 4, 100)

    def worker(_, runs, folder, where, **__):
        results = []
        for run in (Run(**fields) for fields in runs):
            results.append(result_of(run, where))
            StoredRuns(folder, where).put(run, results[-1])
        return results

    monkeypatch.setattr(final_loss, "run_worker", worker)
    monkeypatch.setattr(final_loss, "simulate_compression", result_of)
    return trained


def verdicts(**options):
    return {one.case: one.holds for some in final_loss.run(options) for one in some if one.holds is not None}


def test_the_mean_counts_at_the_tasks_rate_and_every_seed_at_other_rates(text, monkeypatch):
    fake_training(monkeypatch, lambda run: 1 + 0.054 * run.seed if run.saving else 1.0)
    usual, twice = (f"decoder, {percent}% of the learning rate" for percent in (100, 200))
    assert verdicts(task="decoder", text=text, seeds="0,1", lr="100,200", saving="20,50", nodes="1") == {
        f"{usual}, 1/20: mean": False,
        f"{usual}, 1/20: bytes": True,
        f"{usual}, 1/50: mean": True,
        f"{usual}, 1/50: bytes": False,
        f"{twice}, 1/20: seed 0": True,
        f"{twice}, 1/20: seed 1": False,
        f"{twice}, 1/20: bytes": True,
    }


@pytest.mark.parametrize(("loss", "missed"), [(1.004, []), (1.009, [3.8]), (1.03, [7.5, 3.8, 15])])
def test_each_method_has_its_target_and_the_regression_a_wider_one(monkeypatch, loss, missed):
    fake_training(monkeypatch, lambda run: loss if run.saving else 1.0)
    found = verdicts(task="rare_rows,regression", lr="100", nodes="1", simulated="")
    assert [case for case, holds in found.items() if not holds] == [
        f"rare_rows, 100% of the learning rate, 1/{one}: mean" for one in missed
    ]


def test_the_default_is_checked_in_every_variation_and_no_run_is_trained_twice(monkeypatch):
    trained = fake_training(monkeypatch, lambda _: 1.0)
    first = verdicts(task="rare_rows", seeds="0")
    variations = [(1.0, 1, 4), (0.5, 1, 4), (2.0, 1, 4), (1.0, 2, 4), (1.0, 1, 16)]
    assert [(run.lr_factor, run.nodes, ranks) for run, ranks in trained if run.saving == 7.5] == variations
    assert sum(run.saving is None for run, _ in trained) == len(variations) - 1  # Two nodes share a baseline.
    trained.clear()
    assert (verdicts(task="rare_rows", seeds="0"), trained) == (first, [])
    monkeypatch.setattr(stored, "code_digest", lambda _: "other code")
    verdicts(task="rare_rows", seeds="0")
    assert {run.saving for run, _ in trained} == {3.8, 7.5, 15, 20}


@pytest.mark.parametrize(("gaps", "holds"), [((0.01, 0.012, 0.011), False), ((0.03, -0.02, 0.023), True)])
def test_the_default_may_lose_to_a_plain_codec_only_within_the_paired_noise(monkeypatch, gaps, holds):
    trained = fake_training(monkeypatch, lambda run: 1 + run.seed + (gaps[run.seed] if run.saving else 0))
    options = {"task": "cnn", "saving": "7.5", "lr": "100", "nodes": "1", "against": "nearest"}
    [paired] = [one for some in final_loss.run(options) for one in some if one.yardstick == "nearest"]
    assert paired.holds == holds
    assert [run.seed for run, _ in trained if run.codec == "nearest"] == [0, 1, 2]
    with pytest.raises(ConfigError, match="two or more seeds"):
        verdicts(**options, seeds="0")


def test_the_search_reports_a_rate_that_beats_the_tuned_one(monkeypatch):
    fake_training(monkeypatch, lambda run: 1 / run.lr_factor)
    assert verdicts(task="rare_rows", saving="", lr="50,200") == {
        "rare_rows, 50% of the learning rate (0.015): DDP": True,
        "rare_rows, 200% of the learning rate (0.06): DDP": False,
    }


@pytest.mark.parametrize("task", ["small_decoder", "muon", "nesterov", "non_iid", "rare_rows", "regression"])
def test_small_tasks_learn_and_only_non_iid_ranks_hold_classes_of_their_own(task, text, monkeypatch):
    if task == "muon" and not hasattr(torch.optim, "Muon"):
        pytest.skip("this torch has no Muon")
    labels = torch.arange(64) % 4
    images = torch.randn(4, 1, 14, 14, generator=torch.Generator().manual_seed(0))[labels], labels
    monkeypatch.setattr(small_tasks, "_images", lambda _: (images, images))
    run = Run(task, [text], 6, 0.2, 0, None)
    torch.manual_seed(0)
    jobs = [TASKS[task].job(run, rank, 4) for rank in range(4)]
    if task in ("nesterov", "non_iid"):
        classes = [{int(one) for _, y in job.batches for one in y} for job in jobs]
        assert (classes == [{0}, {1}, {2}, {3}]) == (task == "non_iid")
    job = TASKS[task].job(run, 0, 1)
    batch = next(iter(job.batches))
    losses = []
    for done in range(run.steps):
        job.model.zero_grad()
        losses.append(job.model(*batch))
        losses[-1].backward()
        job.step(done)
    assert losses[-1] < losses[0]
    owned = [one for each in job.optimizers for group in each.param_groups for one in group["params"]]
    assert sorted(map(id, owned)) == sorted(map(id, job.model.parameters()))


def test_simulated_ranks_share_one_batch_and_compress_in_the_levels_of_their_nodes():
    plain = Run("regression", [], 3, 0.1, 0, None)
    exact, alone = (simulate_compression(plain, ranks).loss for ranks in (4, 1))
    one, two = (simulate_compression(replace(plain, saving=7.5, nodes=nodes), 4) for nodes in (1, 2))
    assert alone == pytest.approx(exact, rel=1e-4)
    assert len({exact, one.loss, two.loss}) == 3
    assert [one.loss, two.loss] == pytest.approx([exact] * 2, rel=0.1)
    assert two.sent < one.sent < one.dense / 6


def test_the_decoder_never_trains_on_its_held_out_text(text):
    job = TASKS["decoder"].job(Run("decoder", [text], 2000, 1.0, 0, None), 0, 4)
    trained, held_out = (
        {int(one) for _, y in rows for one in y.unique()} for rows in (job.batches, job.held_out)
    )
    assert held_out
    assert trained.isdisjoint(held_out)


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"text": "missing.txt"}, DataError, "cannot read"),
        ({"text": "/dev/null"}, DataError, "has 0 bytes"),
        ({"seeds": ""}, ConfigError, "seeds: got none"),
        ({"saving": "200"}, ConfigError, "saving: got 200"),
        ({"saving": "much"}, ConfigError, "saving: got much"),
        ({"simulated": "3"}, ConfigError, "expected any of 2, 4, 8, 16"),
        ({"where": "gpu"}, ConfigError, "expected one of ddp, simulation"),
        ({"where": "simulation"}, ConfigError, "or pass where=ddp"),
        ({"task": "nesterov", "fashion": "absent"}, DataError, "dataset-fashion-mnist"),
    ],
)
def test_bad_options_fail_before_any_training(options, error, message):
    with pytest.raises(error, match=message):
        next(final_loss.run({"task": "decoder", **options}))


@pytest.mark.usefixtures("forked")
@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
@pytest.mark.every_case
def test_a_short_run_learns_with_and_without_compression(monkeypatch):
    monkeypatch.setitem(TASKS, "cnn", TASKS["cnn"]._replace(ranks=2))
    [(_, mean, sent, against_bf16)] = final_loss.run(
        {"task": "cnn", "steps": "50", "seeds": "0", "lr": "100", "saving": "20", "nodes": "1"}
    )
    assert mean.seconds != mean.yardstick_seconds
    assert max(mean.seconds, mean.yardstick_seconds) < 2.2  # Guessing gives ln 10, or 2.3.
    assert 1 / 25 < sent.ratio <= 1 / 20
    assert against_bf16.ratio == 2 * sent.ratio


def test_two_levels_are_compared_with_one_level_and_with_ddp(text, monkeypatch):
    def trained(_, runs, **__):
        assert {run["nodes"] for run in runs} == {2}
        return [({None: 1.0, 1: 1.0, 2: 1.02}[run["levels"]], 4, 100) for run in runs]

    monkeypatch.setattr(nodes, "run_worker", trained)
    found = nodes.run({"case": "levels", "text": text, "methods": "20,50,onebit"})
    assert [[one.holds for one in some] for some in found] == [[False, False], [False, True], [False, None]]


def test_the_simulated_bounded_sum_equals_the_exact_one_until_it_drops_elements():
    run = Run("cnn", [], 2, 1.0, 0, None)
    exact, bounded, dense = (simulate(run, 2, name) for name in ("exact", "bounded", "dense"))
    assert abs(bounded - exact) < 1e-5 < abs(dense - exact)
