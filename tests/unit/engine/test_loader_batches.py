"""Under ``training.batches: loader``, the user's functions get what torch's DataLoader yields."""

import logging
from collections import UserDict, namedtuple
from collections.abc import Mapping
from dataclasses import dataclass, is_dataclass

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset, default_collate

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.data.loader_form import LoaderBatch
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError, DataError

SAMPLES = 12
# Each sample's features round to its number, and float32 cannot hold them.
X = torch.arange(SAMPLES, dtype=torch.float64)[:, None] + torch.tensor([0.1, 0.2, 0.3], dtype=torch.float64)
LABELS = torch.arange(SAMPLES) % 2
BASE = "rounds=1 parties=2 partition=shuffle training.epochs=1 training.batch_size=4 device=cpu"
QUIET = "telemetry={progress: false, tensorboard: false, report: false}"
LOADER = "training.batches=loader"
CONVERTED = "training.batches=converted"
Pair = namedtuple("Pair", "x y")


@dataclass(frozen=True, slots=True)
class Record:
    x: torch.Tensor
    names: list


class Encoding(UserDict):
    def to(self, device):
        return Encoding({name: value.to(device) for name, value in self.items()})


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return iter(self.samples)


def as_record(samples):
    x, labels = default_collate(samples)
    return Record(x, [f"class {label}" for label in labels.tolist()])


def as_encoding(samples):
    return Encoding(zip(("x", "labels"), default_collate(samples), strict=True))


PAIRS = {
    "float labels": (TensorDataset(X.float(), LABELS.float()), None),
    "float64": (TensorDataset(X, X[:, 0]), None),
    "signs": (TensorDataset(X.float(), 2 * LABELS - 1), None),
    "listed signs": ([(x, 2 * int(label) - 1) for x, label in zip(X, LABELS, strict=True)], None),
    "mask": (TensorDataset(X.float(), LABELS.bool()), None),
    "bytes": (TensorDataset(X.to(torch.uint8), LABELS.to(torch.uint8)), None),
    "namedtuple": ([Pair(x.half(), float(label)) for x, label in zip(X, LABELS, strict=True)], None),
    "tuple": (TensorDataset(X, LABELS.int()), lambda samples: tuple(default_collate(samples))),
}
OTHERS = {
    "no labels": (TensorDataset(X), None),
    "texts": ([{"x": x, "target": f"word {x[0]}", "ids": [1, 2]} for x in X], None),
    "dataclass": (TensorDataset(X, LABELS), as_record),
    "mapping": (TensorDataset(X, LABELS), as_encoding),
    "mapping with a mask": (TensorDataset(X, LABELS.bool()), as_encoding),
    "arrays": (TensorDataset(X, LABELS), lambda samples: [part.numpy() for part in default_collate(samples)]),
}
CASES = PAIRS | OTHERS


def entries(batch):
    if is_dataclass(batch):
        return {name: getattr(batch, name) for name in batch.__slots__}
    return dict(batch) if isinstance(batch, Mapping) else dict(enumerate(batch))


def rows_of(batch):
    x = batch if isinstance(batch, torch.Tensor) else next(iter(entries(batch).values()))
    return [int(value) for value in x[:, 0]]


def assert_same(actual, expected):
    assert type(actual) is type(expected)
    if isinstance(expected, torch.Tensor | np.ndarray):
        torch.testing.assert_close(actual, expected, rtol=0, atol=0)
    elif isinstance(expected, str):
        assert actual == expected
    else:
        assert entries(actual).keys() == entries(expected).keys()
        for place, item in entries(expected).items():
            assert_same(entries(actual)[place], item)


def batches_of(folder, dataset, *settings, functions=("local", "evaluate"), ranks=1, **more):
    """Return all batches that the functions get in a run."""
    seen = []

    def collect(_model, batches, _context):
        seen.extend(batches)
        return {"loss": 1.0}

    config = hpc_fl.load_config(None, [*BASE.split(), QUIET, *settings])
    more = {"model": lambda: nn.Linear(3, 1), "dataset": dataset, "run_dir": folder} | more
    more |= dict.fromkeys(functions, collect)
    run_ranks(ranks, lambda transport: hpc_fl.train(config, transport=transport, **more), 120)
    assert seen
    return seen


def assert_as_loader(seen, samples, collate_fn=None):
    loader = DataLoader(samples, batch_sampler=[rows_of(batch) for batch in seen], collate_fn=collate_fn)
    assert_same(seen, list(loader))


@pytest.mark.parametrize(
    ("case", "on_demand"), [*((case, None) for case in CASES), *((case, False) for case in PAIRS)]
)
def test_batches_are_a_data_loaders(tmp_path, case, on_demand):
    samples, collate_fn = CASES[case]
    data = hpc_fl.from_torch(samples, samples, collate_fn=collate_fn, on_demand=on_demand)
    assert_as_loader(batches_of(tmp_path, data, LOADER), samples, collate_fn)


@pytest.mark.parametrize("case", ["float64", "texts", "dataclass"])
@pytest.mark.parametrize("way", ["sites", "pooled", "streams", "workers"])
def test_batches_are_a_data_loaders_however_they_are_read(tmp_path, case, way):
    samples, collate_fn = CASES[case]
    train = Stream(list(samples)) if way == "streams" else samples
    if way == "pooled":
        data = {name: hpc_fl.from_torch(train, samples, collate_fn=collate_fn) for name in "ab"}
    elif way == "workers":
        data = hpc_fl.from_torch(train, samples, collate_fn=collate_fn, workers=1, on_demand=True)
    else:
        data = hpc_fl.from_torch({"a": train, "b": train}, samples, collate_fn=collate_fn)
    assert_as_loader(batches_of(tmp_path, data, LOADER, "training.steps=2"), samples, collate_fn)


def test_arrays_count_as_a_tensor_data_set_with_ranks_and_a_holdout(tmp_path):
    data = hpc_fl.from_arrays("mine", *[X.numpy(), X[:, 0].numpy()] * 2)
    seen = batches_of(tmp_path, data, LOADER, "evaluate.holdout=0.3", ranks=2)
    assert_as_loader(seen, TensorDataset(X, X[:, 0]))


@pytest.mark.parametrize("on_demand", [None, True])
@pytest.mark.parametrize("function", ["local", "evaluate"])
def test_one_function_gets_the_same_samples_in_both_forms(tmp_path, function, on_demand):
    samples, _ = CASES["float64"]
    data = hpc_fl.from_torch(samples, samples, on_demand=on_demand)
    settings = ["training.optimizer.lr=0.001", "training.executor=loop"]
    converted = batches_of(tmp_path / "converted", data, CONVERTED, *settings, functions=[function])
    seen = batches_of(tmp_path / "loader", data, LOADER, *settings, functions=[function])
    assert_as_loader(seen, samples)
    assert list(map(rows_of, seen)) == list(map(rows_of, converted))


def test_a_site_gets_its_arrays_as_it_gave_them(tmp_path):
    data = hpc_fl.from_arrays("site", *[X.numpy(), X[:, 0].numpy()] * 2)
    settings = [LOADER, "data.local=true", "parties=1"]
    assert_as_loader(batches_of(tmp_path, data, *settings, functions=["local"]), TensorDataset(X, X[:, 0]))


def notices(caplog):
    return [message for message in caplog.messages if "training.batches" in message]


@pytest.mark.parametrize(
    ("case", "forms"),
    [
        ("mask", ["int64 (b,)", "bool (b,)"]),
        ("no labels", ["form float32 (b, *)", "[float64 (b, *)]"]),
        ("mapping", []),
        ("mapping with a mask", ["form {x", "Encoding{x"]),
        ("bytes", []),
        ("tuple", []),
    ],
)
def test_one_notice_gives_both_forms_if_they_differ(tmp_path, caplog, case, forms):
    samples, collate_fn = CASES[case]
    with caplog.at_level(logging.INFO, "hpc_fl"):
        batches_of(tmp_path, hpc_fl.from_torch(samples, samples, collate_fn=collate_fn))
    assert len(notices(caplog)) == bool(forms)
    assert all(form in notices(caplog)[0] for form in forms)


def test_a_resume_may_choose_the_form_and_then_keeps_it(tmp_path):
    samples, _ = CASES["float labels"]
    data = hpc_fl.from_torch(samples, samples)
    assert batches_of(tmp_path, data, CONVERTED)[0][1].dim() == 2
    assert_as_loader(batches_of(tmp_path, data, LOADER, "rounds=2", resume=True), samples)
    assert_as_loader(batches_of(tmp_path, data, "rounds=3", resume=True), samples)


@pytest.mark.parametrize(("settings", "functions"), [([], ["local", "evaluate"]), ([LOADER], ["local"])])
def test_a_run_that_needs_converted_batches_refuses_texts_as_targets(tmp_path, settings, functions):
    samples, _ = CASES["texts"]
    with pytest.raises(DataError, match=r"must be one tensor.*training\.batches=loader"):
        batches_of(tmp_path, hpc_fl.from_torch(samples, samples), *settings, functions=functions)


def every_entry(x, y):
    """Return functions that make a run's data of the same two tensors, in each way."""
    tensors = TensorDataset(x, y)
    rows = list(zip(x, y, strict=True))
    return {
        "arrays": lambda: hpc_fl.from_arrays("mine", x, y, x, y),
        "tensors": lambda: hpc_fl.from_torch(tensors, tensors),
        "rows": lambda: hpc_fl.from_torch(rows, rows),
        "read once": lambda: hpc_fl.from_torch(rows, rows, on_demand=False),
        "parties": lambda: hpc_fl.from_torch({"a": tensors, "b": tensors}, tensors),
    }


SIGNS = every_entry(X.float(), 2 * LABELS - 1)
STAMPS = every_entry(X + torch.tensor([0, 2**30, 0]), X[:, 0] + 2**30)


@pytest.mark.parametrize("entry", SIGNS)
def test_only_both_functions_with_a_loaders_batches_take_negative_labels(tmp_path, entry):
    seen = batches_of(tmp_path / "both", SIGNS[entry](), LOADER, "partition=dirichlet", ranks=2)
    assert_as_loader(seen, PAIRS["signs"][0])
    with pytest.raises(DataError, match=r"training samples.*label -1.*training\.batches=loader"):
        batches_of(tmp_path / "one", SIGNS[entry](), LOADER, functions=["local"])
    with pytest.raises(DataError, match="label -1"):
        batches_of(tmp_path / "converted", SIGNS[entry]())


@pytest.mark.parametrize("function", ["local", "evaluate"])
@pytest.mark.parametrize("entry", ["arrays", "tensors", "read once", "parties"])
def test_all_ranks_refuse_to_guess_the_shape_of_a_functions_targets(tmp_path, entry, function):
    data = every_entry(X.float(), X[:, 0].float())[entry]()
    key = {"local": "training.local", "evaluate": "evaluate.function"}[function]
    config = hpc_fl.load_config(None, [*BASE.split(), QUIET, f"{key}=python"])

    def refuses(transport):
        with pytest.raises(ConfigError, match=r"batches=loader for targets \(b,\).*batches=converted"):
            Session(config, transport, dataset=data, run_dir=tmp_path, **{function: lambda *_: 0})

    run_ranks(3 if entry == "parties" else 2, refuses, 120)


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16])
@pytest.mark.parametrize(("entry", "y"), [("arrays", X[:, :1].round()), ("rows", X[:, 0].round())])
def test_targets_of_one_shape_need_no_setting_and_floats_get_the_models_dtype(tmp_path, entry, y, dtype):
    data = every_entry(X.float(), y.float())[entry]()
    seen = batches_of(tmp_path, data, model=lambda: nn.Linear(3, 1, dtype=dtype))
    assert {(x.dtype, targets.dtype, targets.dim()) for x, targets in seen} == {(dtype, dtype, y.dim())}


def test_a_16_bit_model_gets_targets_that_it_would_blur_unrounded(tmp_path):
    data = every_entry(X.float(), 2000 + X[:, :1].float())["arrays"]()
    seen = batches_of(tmp_path, data, model=lambda: nn.Linear(3, 1, dtype=torch.bfloat16))
    assert {(x.dtype, targets.dtype) for x, targets in seen} == {(torch.bfloat16, torch.float32)}


def test_a_16_bit_detector_gets_its_boxes_unrounded(tmp_path):
    boxes = torch.tensor([[301.5, 1027.0, 640.25, 1333.0]])
    rows = [(x.float(), {"boxes": boxes}) for x in X]
    data = hpc_fl.from_torch(rows, rows, collate_fn=lambda samples: tuple(zip(*samples, strict=True)))
    seen = batches_of(tmp_path, data, model=lambda: nn.Linear(3, 1, dtype=torch.bfloat16))
    for images, targets in seen:
        assert images[0].dtype is torch.bfloat16
        assert targets[0]["boxes"].tolist() == boxes.tolist()


def test_a_16_bit_model_gets_unrounded_targets_before_the_samples_weights(tmp_path):
    rows = [(x.float(), torch.tensor([1027.0]), torch.tensor([0.5])) for x in X]
    data = hpc_fl.from_torch(rows, rows)
    seen = batches_of(tmp_path, data, model=lambda: nn.Linear(3, 1, dtype=torch.bfloat16))
    assert {(x.dtype, targets.max().item()) for x, targets, _ in seen} == {(torch.bfloat16, 1027.0)}


def test_a_sites_negative_label_is_refused(tmp_path):
    with pytest.raises(DataError, match="label -1 is negative"):
        batches_of(tmp_path, SIGNS["arrays"](), "data.local=true", functions=["local"])


def test_a_negative_label_is_refused_in_the_test_set_and_with_its_partys_name(tmp_path):
    signs = PAIRS["signs"][0]
    classes = TensorDataset(X.float(), LABELS)
    with pytest.raises(DataError, match="test samples: label -1 is negative"):
        batches_of(tmp_path / "test", hpc_fl.from_torch(classes, signs))
    with pytest.raises(DataError, match="samples of party b: label -1 is negative"):
        batches_of(tmp_path / "party", hpc_fl.from_torch({"a": classes, "b": signs}, classes))


@pytest.mark.parametrize("entry", STAMPS)
def test_a_rounding_is_reported_only_if_it_happens(tmp_path, entry, caplog):
    seen = batches_of(tmp_path / "exact", STAMPS[entry](), LOADER)
    assert all(y.dtype == torch.float64 and torch.equal(y, x[:, 0] + 2**30) for x, y in seen)
    assert "rounded" not in caplog.text
    with pytest.raises(DataError, match=r"inputs are rounded.*targets are rounded"):
        batches_of(tmp_path / "converted", STAMPS[entry](), "training.batches=converted")


@pytest.mark.parametrize(
    "option", ["data.augment={size: 9, noise: 0.1}", "simulate.attack={name: label_flip, parties: 1}"]
)
def test_options_that_change_converted_batches_are_refused(option):
    with pytest.raises(ConfigError, match=r"with training\.batches: loader"):
        hpc_fl.load_config(None, [LOADER, "training.local=a:b", option])


def test_tensors_move_to_the_device_in_copies_of_their_containers():
    collated = [Pair(X, "text"), {"record": Record(X, ["name"])}, Encoding(x=X)]
    pair, records, encoding = LoaderBatch.of(collated, SAMPLES).to("meta").as_collated()
    assert all(tensor.is_meta for tensor in (pair.x, records["record"].x, encoding["x"]))
    assert (pair.y, records["record"].names, type(encoding)) == ("text", ["name"], Encoding)
    assert collated[1]["record"].x is X
