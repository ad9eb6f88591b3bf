"""The data loader: seeded augmentation, one pool of workers, failures, and users' own sources."""

import multiprocessing
import os
import random
import signal
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from laws.torch_data import TRAINING, Points, fit, numbers, open_session, same

import hpc_fl
from hpc_fl import from_torch
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.data.stores.parties import Request
from hpc_fl.engine.parties import stores
from hpc_fl.errors import DataError

LOOP = {"training": TRAINING | {"executor": "loop"}}


def augmented(**options):
    return from_torch(Points(23, noise=1.0), Points(7, 50), **options)


def workers():
    return {child.pid for child in multiprocessing.active_children()}


def test_each_generator_gives_a_fresh_view_in_every_epoch(tmp_path):
    seen = []
    fit(augmented(), tmp_path, seen=seen)
    views = torch.cat(seen)
    assert len(views) == 23 * 4
    assert [len(views[:, column].unique()) for column in range(5)] == [23, 92, 92, 92, 23]


def test_results_depend_neither_on_workers_nor_on_resuming(tmp_path):
    whole = fit(augmented(), tmp_path / "whole", rounds=3, dropout=0.5)
    fit(augmented(workers=2), tmp_path / "cut", rounds=1, dropout=0.5)
    assert same(whole, fit(augmented(workers=1), tmp_path / "cut", rounds=3, dropout=0.5, resume=True))


def test_results_do_not_depend_on_the_ranks(tmp_path):
    alone = fit(augmented(), tmp_path / "alone")
    for one in run_ranks(2, lambda ranks: fit(augmented(workers=1), tmp_path / "two", ranks)):
        torch.testing.assert_close(one.federation.params, alone.federation.params)


def test_reading_leaves_the_generators_of_dropout_alone(tmp_path):
    def draws(read):
        torch.manual_seed(1), np.random.seed(1), random.seed(1)  # noqa: NPY002
        read()
        return torch.rand(()).item(), np.random.rand(), random.random()  # noqa: NPY002

    store = open_session(augmented(), tmp_path).parties.store
    assert draws(lambda: list(store.scan([0, 1], 3))) == draws(list)


def test_one_pool_serves_all_parties_rounds_and_evaluations_and_then_ends(tmp_path):
    def note_process():
        with (tmp_path / "pids").open("a") as file:
            print(os.getpid(), file=file)

    train, test = (Points(n, bad=dict.fromkeys(range(n), note_process)) for n in (23, 7))
    before = workers()
    session = open_session(from_torch(train, test, workers=2), tmp_path / "run", rounds=3)
    pool = workers() - before
    (tmp_path / "pids").unlink()  # Other processes have read the first samples.
    for pid in pool:  # A batch system's warning reaches every process of a job.
        list(session.parties.store.scan([0], 1))
        os.kill(pid, signal.SIGUSR1), os.kill(pid, signal.SIGINT)
    session.run()
    assert len(pool) == 2
    assert set(map(int, (tmp_path / "pids").read_text().split())) - {os.getpid()} == pool
    assert not workers() & pool


def test_readers_may_interleave_in_threads_and_be_abandoned(tmp_path):
    parties = open_session(augmented(workers=2), tmp_path / "pool").parties
    plain = open_session(augmented(), tmp_path / "plain").parties.store

    def read(store, party):
        requests = (Request(party, np.array([step % 7, 0]), step) for step in range(15))
        for batch in store.batches(requests):
            next(store.scan([2], 1))
            yield batch.inputs.tolist()

    with ThreadPoolExecutor(2) as threads:
        found = list(threads.map(lambda party: list(read(parties.store, party)), (0, 1)))
    parties.close()
    assert found == [list(read(plain, party)) for party in (0, 1)]


def test_background_training_reads_in_a_worker_and_is_repeatable(tmp_path):
    options = {"exchange": {"overlap": True}}
    one, other = (fit(augmented(), tmp_path / name, rounds=3, **options) for name in "ab")
    assert one.parties.stores.loader.options.workers == 1
    assert same(one, other)


def test_asynchronous_training_takes_batches_on_demand(tmp_path):
    session = fit(augmented(), tmp_path, pace="asynchronous", strategy="fedasync")
    assert session.result.outcome.rounds_done == 2


def corrupt():
    raise OSError("truncated file")


@pytest.mark.parametrize("count", [0, 1])
@pytest.mark.parametrize("sample", [0, 6])
def test_an_unreadable_sample_is_named_with_its_party(count, sample, tmp_path):
    data = from_torch({"a": Points(9), "b": Points(9, bad={sample: corrupt})}, Points(4), workers=count)
    before = workers()
    with pytest.raises(DataError, match=f"^party b: sample {sample} cannot be read: OSError: truncated"):
        fit(data, tmp_path)
    assert workers() <= before


def test_a_batch_that_a_worker_cannot_send_is_an_error_instead_of_a_hang(tmp_path):
    def collate(samples):
        x, y = torch.utils.data.default_collate(samples)
        return {"input": x, "labels": y, "unsendable": lambda: None}

    with pytest.raises(DataError, match="a data loader worker cannot send"):
        fit(from_torch(Points(9), Points(4), collate_fn=collate, workers=1), tmp_path)


class Rows:
    """A user's own source, whose augmentation may come from a generator that no seed controls."""

    shape = (5,)
    groups = None

    def __init__(self, count, noise=None):
        self.points = Points(count)
        self.noise = noise
        self.asked = []
        self.labels = np.array(self.points.targets)

    def __len__(self):
        return len(self.labels)

    def rows(self, indices):
        self.asked.append(len(indices))
        x = self.points.x[indices].numpy()
        if self.noise:
            x[:, 1] += self.noise(len(x))
        return x, self.labels[indices]


def own(train, **loading):
    return hpc_fl.Dataset("own", train, Rows(4), 3, loading=hpc_fl.LoaderOptions(**loading))


def test_an_own_source_is_read_by_batch_with_the_results_of_reading_it_whole(tmp_path):
    source = Rows(61)
    lazy = fit(own(source), tmp_path / "lazy", **LOOP)
    assert max(source.asked) <= 21
    assert same(lazy, fit(own(Rows(61), on_demand=False), tmp_path / "kept", **LOOP))
    assert fit(own(source), tmp_path / "vmap", training={"executor": "vmap"}).parties.store.whole


@pytest.mark.parametrize("noise", [np.random.rand, np.random.default_rng(0).random], ids=["global", "own"])
def test_an_own_source_with_augmentation_is_renewed_and_resumes(noise, tmp_path):
    seen = []
    fit(own(Rows(12, noise)), tmp_path, rounds=1)
    fit(own(Rows(12, noise)), tmp_path, rounds=3, resume=True, seen=seen)
    assert sorted(numbers(seen)) == sorted([*range(12)] * 4)
    assert len(torch.cat(seen)[:, 1].unique()) == 48


def test_a_memory_map_is_read_on_demand_only_if_it_does_not_fit(tmp_path, monkeypatch):
    points = Points(31)
    np.save(tmp_path / "x.npy", points.x.numpy())
    x = np.load(tmp_path / "x.npy", mmap_mode="r")
    y = np.array(points.targets)
    data = hpc_fl.from_arrays("mapped", x, y, x[:7], y[:7])
    kept = fit(data, tmp_path / "kept", **LOOP)
    monkeypatch.setattr(stores, "_IN_MEMORY_BYTES", 0)
    monkeypatch.setattr(stores, "free_bytes", lambda _: 400)
    lazy = fit(data, tmp_path / "lazy", **LOOP)
    assert (kept.parties.store.on_demand, lazy.parties.store.on_demand) == (False, True)
    assert same(kept, lazy)
    with pytest.raises(DataError, match="vmap needs the samples in memory"):
        fit(data, tmp_path / "vmap", training={"executor": "vmap"})
