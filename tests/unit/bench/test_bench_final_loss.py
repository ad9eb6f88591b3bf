"""``bench final_loss`` and ``bench nodes``: their targets, input errors, and short runs."""

import pytest

from hpc_fl.bench import final_loss, nodes
from hpc_fl.bench.final_loss.tasks import TASKS, Run
from hpc_fl.bench.nodes.simulation import simulate
from hpc_fl.errors import ConfigError, DataError


@pytest.fixture
def text(tmp_path):
    (tmp_path / "text.txt").write_text("a rank sends few bytes. " * 90 + "0123456789" * 24)
    return str(tmp_path / "text.txt")


def test_the_mean_counts_at_the_tasks_rate_and_every_seed_at_other_rates(text, monkeypatch):
    def trained(_, runs, **__):
        return [(1 + 0.054 * run["seed"] if run["saving"] else 1.0, 4, 100) for run in runs]

    monkeypatch.setattr(final_loss, "run_worker", trained)
    found = final_loss.run({"task": "decoder", "text": text, "seeds": "0,1", "lr": "100,200"})
    verdicts = {one.case: one.holds for some in found for one in some if one.holds is not None}
    usual, twice = (f"decoder, {percent}% of the learning rate" for percent in (100, 200))
    assert verdicts == {
        f"{usual}, 1/20: mean": False,
        f"{usual}, 1/20: bytes": True,
        f"{usual}, 1/50: mean": True,
        f"{usual}, 1/50: bytes": False,
        f"{twice}, 1/20: seed 0": True,
        f"{twice}, 1/20: seed 1": False,
        f"{twice}, 1/20: bytes": True,
    }


def test_the_decoder_never_trains_on_its_held_out_text(text):
    job = TASKS["decoder"].build(Run("decoder", [text], 2000, 1.0, 0, None), 0, 4)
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
    ],
)
def test_bad_options_fail_before_any_training(options, error, message):
    with pytest.raises(error, match=message):
        next(final_loss.run({"task": "decoder", **options}))


@pytest.mark.usefixtures("forked")
@pytest.mark.slow
@pytest.mark.usefixtures("mpi")
def test_a_short_run_learns_with_and_without_compression(monkeypatch):
    monkeypatch.setitem(TASKS, "cnn", TASKS["cnn"]._replace(ranks=2))
    [(_, mean, sent)] = final_loss.run(
        {"task": "cnn", "steps": "50", "seeds": "0", "lr": "100", "saving": "20"}
    )
    assert mean.seconds != mean.yardstick_seconds
    assert max(mean.seconds, mean.yardstick_seconds) < 2.2  # Guessing gives ln 10, or 2.3.
    assert 1 / 25 < sent.ratio <= 1 / 20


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
