"""With default settings, tables are scaled, codes are classes, files are parties, and no test row trains."""

import json
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn import Linear
from torch.utils.data import TensorDataset
from typer.testing import CliRunner
from visit_tables import QUIET, recorded, sessions, visits, write

import hpc_fl
from hpc_fl.cli import app
from hpc_fl.config.load import dump_settings, parse_yaml
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.sites.export.apply import score

CODES = (4019, 25000, 195967001)
NOISE = {"dp": {"norm": 1.0, "multiplier": 1.0}}
SECURE = {"exchange": {"secure": {}}}


def patients(seed: int, labels: Any = (0, 1), rows: int = 40) -> dict[str, Any]:
    rng = np.random.default_rng(seed)
    return {
        "age": rng.normal(60, 12, rows).round(1),
        "small": rng.normal(0, 0.01, rows).round(5),
        "time": 1.7e9 + rng.normal(0, 5, rows).round(2),  # float32 cannot tell these apart
        "smoker": rng.choice(["no", "yes"], rows),
        "died": np.resize(labels, rows),
    }


def inputs(columns: dict[str, Any]) -> np.ndarray:
    return np.column_stack([columns["age"], columns["small"], columns["time"], columns["smoker"] == "yes"])


def train(folder: Path, data: Any, *, model: Any = None, resume: bool = False, **settings: Any) -> Any:
    tree = {"rounds": 1, "model": "logistic", "telemetry": QUIET, **settings}
    tree["training"] = {"executor": "loop", **settings.get("training", {})}
    if isinstance(data, dict):
        tree["data"] = {"name": "files", "target": "died", **data}
        data = None
    return hpc_fl.train(hpc_fl.make_config(tree), model=model, dataset=data, run_dir=folder, resume=resume)


def division(result: Any) -> tuple[str, int]:
    config = RunDir(result.run_dir).kept_config()
    return config.partition.name, config.parties


def outputs(result: Any) -> int:
    return len([*result.model.parameters()][-1])


@pytest.mark.parametrize("more", [{}, {"local": True}, {"classes": 2}])
def test_files_train_as_fedavg_on_standardised_columns(tmp_path: Path, more: Any) -> None:
    tables = [patients(seed) for seed in range(3)]
    for seed, columns in enumerate(tables):
        write(tmp_path / f"site{seed}.csv", **columns)
    new = patients(7)
    data = {"train": str(tmp_path / "site*.csv"), "test": write(tmp_path / "new.csv", **new), **more}
    training = {"steps": 1, "batch_size": 40, "optimizer": {"name": "SGD", "lr": 0.5}}
    first = train(tmp_path / "run", data, training=training)
    weight, bias = (tensor.detach().double().requires_grad_() for tensor in first.model.parameters())
    resumed = train(tmp_path / "run", data, training=training, rounds=2, resume=True)

    pooled = np.concatenate([*map(inputs, tables)])

    def logits(columns: dict[str, Any]) -> torch.Tensor:
        return torch.tensor((inputs(columns) - pooled.mean(0)) / pooled.std(0)) @ weight.T + bias

    losses = [torch.nn.functional.cross_entropy(logits(site), torch.tensor(site["died"])) for site in tables]
    torch.stack(losses).mean().backward()
    torch.optim.SGD([weight, bias], lr=0.5).step()
    assert division(first)[1] == 3
    assert torch.allclose(next(resumed.model.parameters()).double(), weight, atol=1e-5)
    predicted = score(RunDir(tmp_path / "run"), tmp_path / "new.csv").values
    assert np.allclose(predicted, logits(new).softmax(1).detach(), atol=1e-5)


@pytest.mark.parametrize("labels", [(3, 5, 8), (0, 42), (1, 42)])
def test_an_own_model_gets_the_numbers_and_labels_as_they_are(tmp_path: Path, labels: Any) -> None:
    seen = []

    def make() -> Linear:
        model = Linear(1, 50)
        model.register_forward_pre_hook(lambda _, args: seen.append(float(args[0].max())))
        return model

    data = {"train": write(tmp_path / "a.csv", **patients(0, labels)), "features": ["age"], "local": True}
    result = train(tmp_path / "run", data, model=make)
    assert max(seen) > 60
    assert not RunDir(result.run_dir).recipe.exists()


def test_an_own_model_with_codes_needs_a_setting(tmp_path: Path) -> None:
    x = torch.tensor([-1.0, 1.0] * 20)
    data = {"train": write(tmp_path / "a.csv", x=x.tolist(), died=[17, 42] * 20), "local": True}
    with pytest.raises(DataError, match=r"'died'.*data\.classes.*data\.prepare=auto.*data\.categories"):
        train(tmp_path / "refused", data, model=lambda: Linear(1, 50))
    declared = {"ranges": {"x": [-1, 1]}, "categories": {"died": [17, 42]}}
    for name, advice, rows, width, predicted in (
        ("kept", {"classes": 50}, x[:2, None], 50, [17, 42]),
        ("fitted", {"prepare": "auto"}, x[:2, None], 2, [0, 1]),
        ("declared", declared, torch.tensor([[-1.0, 0], [1, 0]]), 2, [0, 1]),
    ):
        make = partial(Linear, rows.shape[1], width)
        result = train(tmp_path / name, data | advice, model=make, rounds=10, training={"steps": 5})
        assert result.model(rows).argmax(1).tolist() == predicted


@pytest.mark.parametrize(
    ("labels", "classes"),
    [(CODES, CODES), ((0, 99), range(100)), ((2, 4), (2, 4)), ((1, 2, 3), range(4)), ((0, 1, 5), range(6))],
)
def test_codes_become_classes_and_indices_stay(tmp_path: Path, labels: Any, classes: Any) -> None:
    path = write(tmp_path / "a.csv", **patients(0, labels))
    result = train(tmp_path / "run", {"train": path}, parties=2)
    assert outputs(result) == len(classes)
    assert score(RunDir(result.run_dir), Path(path)).classes == tuple(map(str, classes))
    shown = CliRunner().invoke(app, ["data", "data=files", f"data.train={path}", "data.target=died"])
    assert shown.exit_code == 0


def test_a_huge_label_beside_zero_needs_a_setting(tmp_path: Path) -> None:
    data = {"train": write(tmp_path / "a.csv", **patients(0, (0, 4019))), "local": True}
    with pytest.raises(DataError, match=r"up to 4019.*data\.classes.*data\.prepare=auto"):
        train(tmp_path / "refused", data)
    assert outputs(train(tmp_path / "kept", data | {"classes": 4020})) == 4020
    assert outputs(train(tmp_path / "numbered", data | {"prepare": "auto"})) == 2


@pytest.mark.parametrize(
    ("by_site", "classes", "more"),
    [
        ((CODES[:2], CODES[1:], CODES[:1]), 3, {}),
        (((2, 4), (2, 4), (2,)), 5, SECURE),
        (((1, 2), (7, 8), (2, 7)), 9, SECURE),
        (((0, 1), (0, 71), (0, 38)), 72, SECURE),
        ((range(40), range(2, 200, 13), (38,)), 198, {}),
    ],
)
def test_the_labels_of_all_sites_decide(tmp_path: Path, by_site: Any, classes: int, more: Any) -> None:
    tables = [write(tmp_path / f"s{n}.csv", **patients(n, labels)) for n, labels in enumerate(by_site)]
    ranks = sessions(tmp_path, [None, *tables], {}, **more)
    assert {rank.parties.dataset.classes for rank in ranks} == {classes}
    assert len({rank.parties.recipe for rank in ranks}) == 1
    assert ranks[0].parties.recipe.features[0].mean == pytest.approx(60, abs=5)


@pytest.mark.parametrize("more", [{}, SECURE])
def test_one_sites_few_labels_stay_indices_of_an_own_model(tmp_path: Path, more: Any) -> None:
    by_site = (range(2, 200, 5), range(2, 200, 13), (38,))
    tables = [write(tmp_path / f"s{n}.csv", **patients(n, labels)) for n, labels in enumerate(by_site)]
    model = {"name": "torch.nn:Linear", "args": {"in_features": 1, "out_features": 200}}
    ranks = sessions(tmp_path, tables, {"features": ["small"]}, model=model, **more)
    assert {(rank.parties.dataset.classes, rank.parties.recipe) for rank in ranks} == {(198, None)}


def test_secure_aggregation_shares_no_codes_unasked(tmp_path: Path) -> None:
    tables = [write(tmp_path / f"s{n}.csv", **patients(n, (17, 42 + n))) for n in range(3)]
    data = {"features": ["age"]}
    with pytest.raises(DataError, match=r"data\.classes.*data\.categories"):
        sessions(tmp_path / "refused", tables, data, **SECURE)
    declared = {"ranges": {"age": [0, 120]}, "categories": {"died": [17, 42, 43, 44]}}
    for advice, classes in (({"classes": 45}, 45), (declared, 4)):
        ranks = sessions(tmp_path / str(classes), tables, data | advice, **SECURE)
        assert ranks[0].parties.dataset.classes == classes


def line(folder: Path, seed: int = 0) -> dict[str, Any]:
    """Write a table whose target is 5 x + 2, and return its data keys."""
    x = np.random.default_rng(seed).normal(3, 1, 40).round(3)
    return {"train": write(folder / f"{seed}.csv", x=x, died=5 * x + 2), "task": "regression", "local": True}


@pytest.mark.parametrize("batches", [None, "loader"])
def test_a_scaled_regression_keeps_its_targets_shape_and_predicts_as_documented(
    tmp_path: Path, batches: str | None
) -> None:
    def local(model: Any, loader: Any, _: Any) -> None:
        optimizer = torch.optim.SGD(model.parameters(), 0.2)
        for x, y in loader:
            assert y.shape == (len(x), 1)
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(model(x), y).backward()
            optimizer.step()

    tree = {
        "rounds": 4,
        "model": "logistic",
        "training": {"batches": batches, "steps": 8},
        "telemetry": QUIET,
    }
    config = hpc_fl.make_config(tree | {"data": {"name": "files", "target": "died", **line(tmp_path)}})
    result = hpc_fl.train(config, local=local, run_dir=tmp_path / "run")

    rows = torch.tensor([[2.0], [4.0]])
    manual = (Path(hpc_fl.__file__).parents[1] / "docs/privacy/tables.md").read_text()
    names = {"json": json, "torch": torch, "result": result, "rows": rows}
    exec(manual.split("```python")[1].split("```")[0], names)
    assert names["predictions"].flatten().tolist() == pytest.approx([12, 22], abs=0.01)
    new = write(tmp_path / "new.csv", x=[2.0, 4.0])
    output = tmp_path / "predictions.csv"
    assert CliRunner().invoke(app, ["apply", str(result.run_dir), new, "-o", str(output)]).exit_code == 0
    assert np.loadtxt(output, delimiter=",", skiprows=1)[:, 1] == pytest.approx([12, 22], abs=0.01)


def test_a_target_loss_needs_its_units(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"stop\.loss.*data\.prepare=none.*data\.prepare=auto"):
        train(tmp_path / "refused", line(tmp_path), stop={"loss": 0.5})
    for prepare in ("none", "auto"):
        result = train(tmp_path / prepare, line(tmp_path) | {"prepare": prepare}, stop={"loss": 0.5})
        assert RunDir(result.run_dir).recipe.exists() == (prepare == "auto")


def test_sites_train_a_regression_on_tables_of_numbers(tmp_path: Path) -> None:
    tables = [line(tmp_path, seed)["train"] for seed in range(2)]
    sessions(tmp_path, [None, *tables], {"task": "regression"}, rounds=20)
    record = json.loads((tmp_path / "rank0/metrics.jsonl").read_text().splitlines()[-1])
    assert record["loss"] < 0.01
    assert not {"rmse", "r2"} & record.keys()


def test_columns_that_differ_only_in_case_train_unscaled(tmp_path: Path) -> None:
    lower, upper = np.random.default_rng(0).normal(size=(2, 80)).round(3)
    path = write(tmp_path / "a.csv", x=lower, X=upper, died=(lower > upper).astype(int))
    assert train(tmp_path / "run", {"train": path, "local": True}, rounds=20).accuracy > 0.8


def test_sites_send_no_labels_that_are_indices(tmp_path: Path) -> None:
    tables = [write(tmp_path / f"s{n}.csv", **patients(n, (0, 7))) for n in range(2)]
    with recorded() as sent:
        sessions(tmp_path, tables, {})
    assert b"[7]" not in b"".join(sent.values())


def test_integer_measurements_are_no_classes(tmp_path: Path) -> None:
    prices = np.random.default_rng(0).integers(100_000, 900_000, 40)
    data = {"train": write(tmp_path / "a.csv", **patients(0, prices)), "local": True}
    with pytest.raises(DataError, match=r"'died' has 40 different values.*data\.task=regression"):
        train(tmp_path / "refused", data)
    result = train(tmp_path / "run", data | {"task": "regression"})
    assert result.loss < 5
    assert score(RunDir(result.run_dir), tmp_path / "a.csv").values.mean() == pytest.approx(5e5, rel=0.3)


@pytest.mark.parametrize(("loss", "labels"), [("bce", (0, 1)), ("mse", (2, 4, 9))])
def test_a_loss_of_numbers_keeps_its_labels_and_its_one_output(
    tmp_path: Path, loss: str, labels: Any
) -> None:
    data = {"train": write(tmp_path / "a.csv", **patients(0, labels)), "local": True}
    train(tmp_path / "run", data, training={"loss": loss})
    result = train(tmp_path / "run", data, training={"loss": loss}, rounds=6, resume=True)
    assert outputs(result) == 1
    predicted = score(RunDir(result.run_dir), tmp_path / "a.csv").values
    assert predicted.mean() == pytest.approx(np.mean(labels), rel=0.3)


@pytest.mark.parametrize(("data", "settings"), [({"online": 2}, {}), ({}, {"training": NOISE})])
def test_large_values_that_cannot_be_scaled_are_refused(tmp_path: Path, data: Any, settings: Any) -> None:
    data = {"train": write(tmp_path / "a.csv", **patients(0)), "local": True, "features": ["age"], **data}
    with pytest.raises(DataError, match=r"'age': values far from 0.*data\.ranges.*data\.prepare=none"):
        train(tmp_path / "refused", data, **settings)
    declared = {"ranges": {"age": [0, 120]}, "categories": {"died": [0, 1]}}
    for number, advice in enumerate((declared, {"prepare": "none"}, {"features": ["small"]})):
        train(tmp_path / str(number), data | advice, **settings)


def test_a_single_site_does_not_send_its_sums_to_the_lead(tmp_path: Path) -> None:
    table = write(tmp_path / "a.csv", **patients(0))
    with pytest.raises(DataError, match="would have to send its column sums"):
        sessions(tmp_path / "refused", [None, table], {})
    sessions(tmp_path / "asked", [None, table], {"prepare": "auto"})


def test_codes_in_arrays_are_refused_for_a_built_in_model(tmp_path: Path) -> None:
    x = np.random.default_rng(0).normal(size=(30, 2))
    y = np.resize([3, 40, 500], 30)
    np.savez(tmp_path / "a.npz", x=x, died=y)
    tensors = TensorDataset(torch.tensor(x), torch.tensor(y))
    for data in (
        hpc_fl.from_arrays("mine", x, y, x, y),
        hpc_fl.from_torch({"a": tensors}, tensors),
        {"train": str(tmp_path / "a.npz")},
    ):
        with pytest.raises(DataError, match="3 labels up to 500"):
            train(tmp_path / "refused", data, parties=2)
    declared = hpc_fl.from_arrays("mine", x, y, x, y, classes=501)
    assert outputs(train(tmp_path / "run", declared, parties=2)) == 501


def test_files_are_pooled_only_on_request(tmp_path: Path) -> None:
    for seed in range(2):
        write(tmp_path / f"0{seed}.csv", **patients(seed), ward=["a", "b"] * 20)
    data = {"train": str(tmp_path / "0*.csv")}
    assert division(train(tmp_path / "default", data)) == ("natural", 2)
    assert division(train(tmp_path / "parties", data, parties=3)) == ("dirichlet", 3)
    assert division(train(tmp_path / "partition", data, partition="shuffle")) == ("shuffle", 10)
    assert division(train(tmp_path / "one", {"train": str(tmp_path / "00.csv")})) == ("dirichlet", 10)
    with pytest.raises(ConfigError, match=r"Each of the 2 files is one party.*partition=dirichlet"):
        train(tmp_path / "refused", data, cohort={"name": "uniform", "size": 5})
    submitted = parse_yaml(dump_settings(hpc_fl.make_config({"data": {"name": "files", **data}})), tmp_path)
    assert not {"partition", "parties"} & submitted.keys()


def test_groups_are_parties_whose_names_stay_text(tmp_path: Path) -> None:
    tensors = TensorDataset(torch.randn(40, 2), torch.arange(40) % 2)
    names = ["01", "1", "NA", "None"]
    data = hpc_fl.from_torch(tensors, tensors, groups=names * 10)
    assert data.group_names == tuple(names)
    assert division(train(tmp_path / "run", data)) == ("natural", 4)
    with pytest.raises(ConfigError, match=r"without noise\. Set partition=natural") as raised:
        train(tmp_path / "private", data, training=NOISE)
    assert "4" not in str(raised.value)
    rows = [{"x": torch.zeros(2), "label": 0, "site": site} for site in ("a", None)]
    with pytest.raises(DataError, match="groups='site' has missing values"):
        hpc_fl.from_torch(rows, groups="site")


DECLARED = {"ranges": {"crp": [-5, 5]}, "categories": {"died": [0, 1]}}


@pytest.mark.parametrize("numbered", [False, True])
@pytest.mark.parametrize("more", [{}, {"features": ["crp"]}, {"features": ["crp"], "online": 2}, DECLARED])
def test_a_repeated_identifier_needs_a_setting(tmp_path: Path, more: Any, numbered: bool) -> None:
    columns = visits(30, each=4)
    del columns["who"]
    if numbered:
        columns["patient"] = np.repeat(np.arange(30), 4)
    data = {"train": write(tmp_path / "a.csv", **columns), "local": True, **more}
    with pytest.raises(DataError, match=r"data\.subject='patient'.*data\.exclude"):
        train(tmp_path / "refused", data)
    train(tmp_path / "subject", data | {"subject": "patient"})
    train(tmp_path / "exclude", data | {"exclude": ["patient"]})


def test_an_identifier_is_refused_only_if_rows_are_split(tmp_path: Path) -> None:
    data = {
        "train": write(tmp_path / "a.csv", **visits(30, each=4)),
        "test": write(tmp_path / "b.csv", **visits(10, first=30, each=4)),
    }
    train(tmp_path / "run", data, parties=2)
    with pytest.raises(DataError, match=r"data\.subject='patient'"):
        train(tmp_path / "refused", data, parties=2, evaluate={"holdout": 0.2})


def test_a_vertical_run_refuses_a_repeated_identifier(tmp_path: Path) -> None:
    stays = [f"S{row}" for row in range(120)]
    ward = write(tmp_path / "ward.csv", stay=stays, **visits(30, each=4))
    lab = write(tmp_path / "lab.csv", stay=stays, hb=np.random.default_rng(0).normal(size=120))
    with pytest.raises(DataError, match=r"data\.subject='patient'"):
        sessions(tmp_path / "refused", [ward, lab], {"id": "stay"}, partition="vertical")
    sessions(tmp_path / "run", [ward, lab], {"id": "stay", "subject": "patient"}, partition="vertical")


@pytest.mark.parametrize("way_out", ["accept", "stored run", "test set"])
def test_a_table_that_has_grown_is_not_split_again(tmp_path: Path, way_out: str) -> None:
    data = {"train": write(tmp_path / "a.csv", **patients(0)), "local": True}
    if way_out == "test set":
        data["test"] = write(tmp_path / "test.csv", **patients(1))
    run = RunDir(train(tmp_path / "run", data).run_dir)
    write(tmp_path / "a.csv", **patients(0, rows=60))
    if way_out != "test set":
        with pytest.raises(ConfigError, match=r"data\.online.*accept=\[test_rows_in_training\]"):
            train(run.path, data, rounds=2, resume=True)
    if way_out == "stored run":
        run.versions.write_text(json.dumps(run.facts() | {"format": 14}))
    accept = ["test_rows_in_training"] if way_out == "accept" else []
    assert train(run.path, data, rounds=2, resume=True, accept=accept).outcome.rounds_done == 2


def test_overlapping_windows_of_a_series_are_not_held_out_at_random(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    datasets = pytest.importorskip("datasets")
    rng = np.random.default_rng(0)
    windows = np.lib.stride_tricks.sliding_window_view(rng.normal(size=(104, 2)), (5, 2))[:, 0]
    mostly_zeros = (rng.random((100, 2)) < 0.1).astype(float)
    for name, x in (("windows", windows), ("zeros", mostly_zeros)):
        datasets.Dataset.from_dict({"x": x.tolist(), "label": [0, 1] * 50}).save_to_disk(tmp_path / name)
    train(tmp_path / "healthy", hpc_fl.data.huggingface(tmp_path / "zeros", input="x"), parties=2)
    data = hpc_fl.data.huggingface(tmp_path / "windows", input="x")
    with pytest.raises(DataError, match=r"overlapping windows of a series.*split named test"):
        train(tmp_path / "refused", data, parties=2)
    train(tmp_path / "accepted", data, parties=2, accept=["test_rows_in_training"])
