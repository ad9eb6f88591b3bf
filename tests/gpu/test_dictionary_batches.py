"""Dictionary batches, a model's own loss and users' metrics give the CPU's results on GPUs."""

import pytest
import torch
from laws.batch_runs import Tagger, pad, tagged, train, weights

import hpc_fl

pytestmark = pytest.mark.gpus(2)


def errors(outputs, targets):
    return (outputs.numpy().argmax(-1) != targets.numpy()).sum()


@pytest.mark.parametrize(
    "options",
    [
        {"training": {"accumulate": 2, "batch_size": 2}, "ranks": 2},
        {"training": {"dp": {"norm": 0.3, "multiplier": 1e-6}}, "accept": ["noise_without_guarantee"]},
        {"strategy": "ensemble"},
        {"parallel": {"stages": 2, "microbatches": 2, "balance": "layers"}},
        {"parallel": {"shards": 2}},
    ],
    ids=["accumulate", "dp-sgd", "ensemble", "stages", "shards"],
)
def test_a_run_on_dictionary_batches_equals_the_run_on_the_cpu(tmp_path, options):
    def data(_rank):
        return hpc_fl.from_torch(tagged(17, 0), tagged(9, 1), collate_fn=pad)

    unsplit = {key: value for key, value in options.items() if key != "parallel"}
    expected = train(tmp_path / "cpu", Tagger, data, metrics={"errors": errors}, device="cpu", **unsplit)
    found = train(tmp_path / "gpu", Tagger, data, metrics={"errors": errors}, device="cuda", **options)
    torch.testing.assert_close(weights(found), weights(expected), rtol=0, atol=1e-4)
    assert (found.loss, found.accuracy) == pytest.approx((expected.loss, expected.accuracy), abs=1e-4)
    assert found.metrics == expected.metrics
