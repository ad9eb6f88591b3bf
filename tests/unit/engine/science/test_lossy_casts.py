"""A conversion of the data that loses information gets an error or a warning, in every form of data."""

import numpy as np
import pytest
import torch
from laws.training_laws import QUIET
from science_runs import train, warnings_of
from torch import nn
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.engine.session import Session
from hpc_fl.errors import DataError, ModelError

X = np.random.default_rng(0).normal(size=(21, 3))


def pairs(x, y):
    return list(zip(x, y, strict=True))


def tensors(x, y):
    return TensorDataset(torch.tensor(x), torch.tensor(y))


def stacked(samples):
    return tuple(map(np.ma.stack, zip(*samples, strict=True)))


OF_ARRAYS = {
    "arrays": lambda x, y: hpc_fl.from_arrays("mine", x, y, x, y),
    "on demand": lambda x, y: hpc_fl.from_torch(pairs(x, y), pairs(x, y)),
    "in memory": lambda x, y: hpc_fl.from_torch(pairs(x, y), pairs(x, y), on_demand=False),
    "collated": lambda x, y: hpc_fl.from_torch(pairs(x, y), pairs(x, y), collate_fn=stacked),
    "by party": lambda x, y: hpc_fl.from_torch({"a": pairs(x, y)}, pairs(x, y)),
}
FORMS = OF_ARRAYS | {
    "tensors by party": lambda x, y: hpc_fl.from_torch({"a": tensors(x, y)}, tensors(x, y)),
    "lists": lambda x, y: OF_ARRAYS["on demand"](x.tolist(), y.tolist()),
}


def run(form, x, y, folder, model=None, **settings):
    training = {"optimizer": {"name": "SGD", "lr": 1e-20}, "steps": 1, "executor": "loop"}
    settings |= {} if "party" in form else {"parties": 1, "partition": "shuffle"}
    data = FORMS[form](x, y)
    return warnings_of(train(model or nn.Linear(3, 3), data, folder, rounds=1, training=training, **settings))


@pytest.mark.parametrize("form", OF_ARRAYS)
def test_masked_entries_are_refused(form, tmp_path):
    masked = np.ma.masked_array(X, np.zeros(X.shape, bool))
    assert "masked" not in run(form, masked, masked, tmp_path)
    masked[9, 1] = np.ma.masked
    for x, y in ((masked, X), (X, masked)):
        with pytest.raises(DataError, match="has masked entries"):
            run(form, x, y, tmp_path)


@pytest.mark.parametrize("form", FORMS)
def test_only_rounding_that_erases_differences_is_refused(form, tmp_path):
    with_boundary = X * [1, 1, 1e-13] + 273.15
    run(form, with_boundary, with_boundary, tmp_path)
    offset = X + np.array([0, 0, 1e8])
    with pytest.raises(DataError, match=r"inputs are rounded.*accept=\[rounded_data\]"):
        run(form, offset, X, tmp_path)
    assert "rounded" not in run(form, offset, offset, tmp_path, nn.Linear(3, 3).double())
    in_float32 = {"exchange": {"overlap": True}, "accept": ["float32_weights"]}
    with pytest.raises(DataError, match="targets are rounded") as caught:
        run(form, offset, offset, tmp_path, nn.Linear(3, 3).double(), **in_float32)
    assert "inputs are rounded" not in str(caught.value)
    assert "rounded" not in run(form, offset, offset, tmp_path, accept=["rounded_data"])


@pytest.mark.every_case
@pytest.mark.parametrize("is_local", [False, True])
def test_all_ranks_refuse_the_rounding_of_one_ranks_data(is_local, tmp_path):
    sites = {"a": (X, X, X, X), "b": (X + 1, X + 1e8, X + 1, X + 1e8)}
    config = hpc_fl.make_config({"data": {"local": is_local}, "telemetry": QUIET})

    def rank(transport):
        data = hpc_fl.from_arrays("site", *sites["ab"[transport.rank]]) if is_local else sites
        with pytest.raises(DataError) as caught:
            Session(config, transport, model=lambda: nn.Linear(3, 3), dataset=data, run_dir=tmp_path)
        return "targets are rounded" in str(caught.value)

    assert run_ranks(2, rank, 60) == [not is_local, True]


@pytest.mark.parametrize(("offset", "height"), [(293, 50), (101_325, 300), (-4000, 2)])
def test_the_flat_ends_of_a_profile_are_not_refused(offset, height, tmp_path):
    centres = np.linspace(0.4, 0.6, 40)[:, None]
    profiles = offset + height * np.exp(-((np.linspace(0, 1, 63) - centres) ** 2) / 0.005)
    assert "rounded" not in run("arrays", profiles, profiles, tmp_path, nn.Linear(63, 63))


def test_a_wide_column_of_another_magnitude_excuses_no_offset(tmp_path):
    stamps = X * [1e4, 1, 1] + [0, 0, 1e8]
    with pytest.raises(DataError, match="inputs are rounded"):
        run("arrays", stamps, X, tmp_path)


def test_two_samples_that_are_close_by_chance_are_not_refused(tmp_path):
    close = 300.1 + np.array([[0, 0, 0], [1, 1, 1e-5]])
    assert "rounded" not in run("arrays", close, close, tmp_path)


def test_imaginary_parts_are_not_dropped_in_silence(tmp_path):
    for form, x, y in (("arrays", X, 1j * X), ("on demand", X, 1j * X), ("in memory", 1j * X, X)):
        with pytest.raises(DataError, match="complex128"):
            run(form, x, y, tmp_path)


@pytest.mark.filterwarnings("ignore:Casting complex values")
def test_complex_outputs_are_refused(tmp_path):
    model = nn.Linear(3, 3)
    model.register_forward_hook(lambda _layer, _inputs, outputs: torch.fft.fft(outputs))
    with pytest.raises(ModelError, match="outputs are complex"):
        run("arrays", X, X, tmp_path, model)
