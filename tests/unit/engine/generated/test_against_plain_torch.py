"""`train` ends with the weights of a plain PyTorch FedAvg loop, for runs that are drawn from a seed.

The loop gets only the run's random numbers from hpc_fl: the orders of the samples, and the seeds of dropout.
`HPC_FL_DRAWS=1000` runs more draws.
"""

import copy
import os
import shutil
from functools import partial

import numpy as np
import pytest
import torch
from drawn_runs import draw, predicted_errors, predicted_warnings
from drawn_tasks import LOSSES, MODELS, samples
from laws.training_laws import QUIET
from plain_fedavg import plain_fedavg
from support.dtypes import default_float64
from torch.utils.data import Subset, TensorDataset

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.config import torch_names
from hpc_fl.core.rng import key
from hpc_fl.training.seeding import Stream, permutations

SEEDS = range(int(os.environ.get("HPC_FL_DRAWS", "120")))
ROUNDING = 1e-4
"""The distance from the plain loop that needs no explanation, as a share of the distance trained."""
BF16_ROUNDING = 2.0**-6
"""Muon computes in bf16, where another last bit of a gradient sometimes rounds the other way."""
MOST_AMPLIFIED = 0.03


def start_party(run, round_, party):
    def shuffle(epoch):
        stream = np.array([key(run.seed, Stream.ORDER, round_, party, epoch)], np.uint64)
        order = permutations(stream, np.array([run.sizes[party]]))[0]
        assert sorted(order) == list(range(run.sizes[party]))
        return torch.from_numpy(order)

    torch.default_generator.manual_seed(key(run.seed, Stream.LOCAL, round_, party))
    return shuffle


def as_dataset(kind, parties, test):
    x, y = map(torch.cat, zip(*parties, strict=True))
    owners = np.repeat(np.arange(len(parties)), [len(own) for own, _ in parties])
    if kind == "arrays":
        return hpc_fl.from_arrays("drawn", x, y, *test, groups=owners)
    if kind == "sites":
        return {f"site{n}": tuple(one.numpy() for one in (*own, *test)) for n, own in enumerate(parties)}

    def wrap(x, y):
        if kind == "tensors":
            return TensorDataset(x, y)
        pairs = list(zip(x, y, strict=True))
        return [{"x": one, "labels": label} for one, label in pairs] if kind == "dictionaries" else pairs

    if kind == "subsets":
        sets = [Subset(wrap(x, y), np.flatnonzero(owners == party)) for party in range(len(parties))]
    else:
        sets = [wrap(*own) for own in parties]
    return hpc_fl.from_torch(dict(enumerate(sets)), wrap(*test), on_demand=kind != "tensors")


def train(run, model, parties, test, folder):
    """Return the state of each rank's model. A second session resumes from the round `run.stop`."""
    rounds = len(run.cohorts)
    resumes = len(run.ranks) > 1
    settings = {
        "seed": run.seed,
        "rounds": rounds,
        "cohort": {"name": "fixed", "rounds": run.cohorts},
        "strategy": {"weighting": run.weighting},
        "parties": len(parties),
        "training": run.training,
        "accept": ["scaled_group_rates", *(["float32_weights"] if run.parallel else [])],
        "parallel": run.parallel,
        "comm": {"threads": 1},
        "evaluate": {"every": 2},
        "checkpoint": {"every": run.stop if resumes else rounds, "keep": rounds, "best": False},
        "telemetry": QUIET,
    }
    config = hpc_fl.make_config(settings | ({"partition": "natural"} if run.data == "arrays" else {}))

    def rank(transport, *, resume):
        if resume and transport.rank == 0:
            _, *later = sorted((folder / "checkpoints").glob("round-*"))
            assert later
            for checkpoint in later:
                shutil.rmtree(checkpoint)
        transport.barrier()
        own = {"model": partial(copy.deepcopy, model), "dataset": as_dataset(run.data, parties, test)}
        result = hpc_fl.train(config, **own, transport=transport, run_dir=folder, resume=resume)
        return result.model.state_dict()

    states = run_ranks(run.ranks[0], partial(rank, resume=False), timeout=300)
    if resumes:
        states += run_ranks(run.ranks[1], partial(rank, resume=True), timeout=300)
    return states


def distance(state, right):
    return torch.cat([(state[name] - tensor).flatten() for name, tensor in right.items()]).norm().item()


def nudged(model, seed):
    """Return a copy whose weights differ by a few roundings."""
    model = copy.deepcopy(model)
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        parameter.data *= 1 + 3e-7 * torch.randn(parameter.shape, generator=generator)
    return model


@pytest.fixture(autouse=True)
def _same_threads_afterwards():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize("seed", SEEDS)
def test_train_ends_with_the_weights_of_a_plain_loop(seed, tmp_path, record_property, silent):
    run = draw(seed)
    print(run)
    silent += [phrase for phrase, is_due in predicted_warnings(run).items() if is_due]
    torch.manual_seed(seed)
    model = MODELS[run.model].make()
    *parties, test = (samples(run.model, run.training["loss"], size) for size in (*run.sizes, 5))
    if errors := predicted_errors(run):
        run.ranks = [1]  # On several ranks, an error ends the job instead of being raised.
        with pytest.raises(hpc_fl.HpcFlError, match=errors[0]):
            train(run, model, parties, test, tmp_path)
        return
    states = train(run, model, parties, test, tmp_path)
    said = (tmp_path / "events.jsonl").read_text()
    warnings = predicted_warnings(run)
    assert {phrase: phrase in said for phrase in warnings} == warnings

    plain = partial(plain_fedavg, run, data=parties, start_party=partial(start_party, run))
    right = plain(model)
    trained = distance(model.state_dict(), right)
    gap = max(distance(state, right) for state in states) / trained
    record_property("gap", gap)
    rounding = BF16_ROUNDING if run.training["optimizer"]["name"] == "Muon" else ROUNDING
    if not gap < rounding:  # Some runs amplify rounding, which the plain loop then shows too.
        amplified = max(distance(plain(nudged(model, again)), right) for again in range(8)) / trained
        assert gap < min(10 * amplified, MOST_AMPLIFIED)


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize("seed", [seed for seed in SEEDS if not predicted_errors(draw(seed))])
def test_a_default_of_float64_gives_the_weights_of_a_double_model(seed, tmp_path):
    run = draw(seed)
    if run.training["executor"] == "vmap":  # It takes only float32 models.
        run.training["executor"] = "auto"
    torch.manual_seed(seed)
    model = MODELS[run.model].make().double()
    *parties, test = (samples(run.model, run.training["loss"], size) for size in (*run.sizes, 5))
    right = train(run, model, parties, test, tmp_path / "double")
    with default_float64():
        found = train(run, model, parties, test, tmp_path / "default")
    # torch's own optimisers keep some scalars in the default dtype, so the last bits may differ.
    assert distance(found[-1], right[-1]) < ROUNDING * distance(model.state_dict(), right[-1])


def test_nine_draws_in_ten_compare_weights_and_cover_all_that_train_accepts():
    runs = [run for run in map(draw, SEEDS) if not predicted_errors(run)]
    assert len(runs) >= 0.9 * len(SEEDS)
    sections = [run.training for run in runs]
    assert {one["optimizer"]["name"] for one in sections} == torch_names._optimizers().keys()
    assert {
        one["schedule"]["name"] for one in sections if "schedule" in one
    } == torch_names._schedules().keys()
    assert {one["executor"] for one in sections} == {"auto", "loop", "vmap", "hogwild"}
    assert {one["loss"] for one in sections} == LOSSES.keys()
    assert {run.model for run in runs} == MODELS.keys()
