"""The labels of a model's own loss are counted on the host, so that no batch waits for the GPU."""

from contextlib import closing

import pytest
import standin
import torch
from laws.batch_runs import QUIET, Tagger, pad, tagged, train, weights
from torch.utils.data import IterableDataset

import hpc_fl
from hpc_fl.comm.threads.transport import solo
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.engine.session import Session

pytestmark = pytest.mark.standin


class Sentences(IterableDataset):
    def __iter__(self):
        return iter(tagged(9, 0))


def arrays(tests):
    x, y = (column.numpy() for column in pad(tagged(12 + tests, 0)).values())
    x, y[4:9] = x % 3, -100
    return hpc_fl.from_arrays("tokens", x[:12], y[:12], x[12:], y[12:])


def dictionaries(tests):
    return hpc_fl.from_torch(tagged(12, 0), tagged(tests, 1), collate_fn=pad)


def streams(tests):
    return hpc_fl.from_torch({"a": Sentences(), "b": Sentences()}, tagged(tests, 1), collate_fn=pad)


def waits(folder, data, settings, batches):
    """Return the waits of a second round and its evaluation, each of which has so many batches."""
    tree = {
        "rounds": 2,
        "device": "cuda",
        "telemetry": QUIET,
        "training": {"steps": batches, "batch_size": 4},
    }
    tree |= {} if data is streams else {"parties": 2, "partition": "shuffle"}
    config = hpc_fl.make_config(tree, settings.split())
    dataset = data(4 * batches)
    with closing(
        Session(config, solo(), run_dir=folder / str(batches), model=Tagger, dataset=dataset)
    ) as run:
        run.federation.step()
        with standin.record() as activity:
            run.run()
    return activity.syncs


@pytest.mark.parametrize(
    ("data", "settings"),
    [
        (arrays, "training.accumulate=2 training.clip_norm=0.1"),
        (arrays, "training.executor=hogwild"),
        (dictionaries, "training.autocast=bfloat16"),
        (streams, "training.accumulate=2"),
        pytest.param(
            dictionaries,
            "parallel.stages=2 parallel.trace=true parallel.balance=layers",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_more_batches_add_no_wait(data, settings, tmp_path, monkeypatch):
    # A split model's check reads its losses, in ever fewer steps.
    monkeypatch.setattr("hpc_fl.training.pipeline.own_loss_check.OwnLossCheck.__call__", lambda *_: None)
    few, many = (waits(tmp_path, data, settings, batches) for batches in (1, 3))
    assert len(many) == len(few), f"{few}\n{many}"


def test_micro_batches_with_few_labels_or_none_are_weighted_as_on_the_cpu(tmp_path):
    training = {"batch_size": 2, "accumulate": 2}
    cpu, gpu = (
        train(tmp_path / device, Tagger, lambda _: arrays(5), device=device, training=training)
        for device in ("cpu", "cuda")
    )
    torch.testing.assert_close(weights(gpu), weights(cpu))
    assert gpu.loss == pytest.approx(cpu.loss)


def test_the_hosts_targets_follow_writes_on_the_gpu():
    y = torch.arange(3, device="cuda")
    store = PartyStore(y.float(), y, [0, 1], [1, 2])
    assert store.example().host_targets().tolist() == [1, 2]
    y[1] = -100
    batch = store.example()
    assert [part.host_targets().tolist() for part in batch.split(2)] == [[-100], [2]]
    batch.targets[1] = -100
    assert batch.host_targets().tolist() == [-100, -100]
