"""A run trains on the user's data as they were meant: by site, unrounded, and without JSON's syntax."""

import json

import numpy as np
import pytest
import torch
import yaml
from laws.training_laws import QUIET
from torch import nn
from torch.utils.data import TensorDataset

import hpc_fl
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.config.load import dump_settings
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.data import text
from hpc_fl.errors import DataError


def sites(count=3):
    """Return sites whose first feature is their number."""
    rng = np.random.default_rng(0)
    found = {}
    for number in range(count):
        x = rng.normal(size=(30 + number, 4)).astype(np.float32)
        y = rng.integers(3, size=30 + number)
        x[:, 0] = number
        found[f"site {number}"] = x[6:], y[6:], x[:6], y[:6]
    return found


def config(**changes):
    return hpc_fl.make_config({"rounds": 1, "telemetry": QUIET, **changes})


def notices(result):
    return " ".join(event.get("text", "") for event in read_jsonl(result.run_dir / "events.jsonl"))


def train_sites(settings, folder, dataset, ranks=1, **options):
    """Return the sites in each party's batches, and the run's notices."""
    seen = {}

    def local(_model, batches, context):
        seen[context.party] = {int(site) for x, _ in batches for site in x[:, 0]}

    def rank(transport):
        arguments = {"dataset": dataset, "local": local, "run_dir": folder, "transport": transport}
        return hpc_fl.train(settings, model=lambda: nn.Linear(4, 3), **arguments, **options)

    return seen, notices(run_ranks(ranks, rank)[0])


def begun_in_format_6(folder):
    facts = json.loads((folder / "versions.json").read_text())
    (folder / "versions.json").write_text(json.dumps(facts | {"format": 6}))


@pytest.mark.parametrize(
    ("count", "ranks", "changes"),
    [(13, 2, {}), (3, 1, {"parties": 3}), (2, 3, {"evaluate": {"holdout": 0.2}})],
)
def test_each_site_of_a_dictionary_is_one_party_also_after_a_resume(count, ranks, changes, tmp_path):
    for rounds in (1, 2):
        seen, told = train_sites(config(rounds=rounds, **changes), tmp_path, sites(count), ranks, resume=True)
        assert seen == {party: {party} for party in range(count)}
        assert "pooled" not in told


def test_sites_stay_apart_under_the_default_configuration_and_under_dp_sgd(tmp_path):
    example = hpc_fl.load_config(overrides=["rounds=1", f"telemetry={json.dumps(QUIET)}"])
    assert len(train_sites(example, tmp_path / "example", sites)[0]) == 3
    private = config(training={"dp": {"norm": 1.0, "multiplier": 1.0}, "batch_size": 8})
    hpc_fl.train(private, model=lambda: nn.Linear(4, 3), dataset=sites(), run_dir=tmp_path / "private")
    stored = yaml.safe_load((tmp_path / "private" / "config.yaml").read_text())
    assert (stored["partition"]["name"], stored["parties"]) == ("natural", 3)


def test_sites_stay_apart_in_the_settings_of_a_submitted_job(tmp_path):
    (tmp_path / "job.yaml").write_text(dump_settings(config(data=f"{__name__}:sites")))
    assert len(train_sites(hpc_fl.load_config(tmp_path / "job.yaml"), tmp_path / "run", None)[0]) == 3


@pytest.mark.parametrize("changes", [{"partition": "dirichlet"}, {"parties": 4}])
def test_sites_are_pooled_on_request_with_advice_that_keeps_them_apart(changes, tmp_path):
    seen, told = train_sites(config(**changes), tmp_path / "pooled", sites())
    assert max(map(len, seen.values())) > 1
    assert "set partition: natural and parties: 3" in told
    seen, told = train_sites(config(partition="natural", parties=3), tmp_path / "apart", sites())
    assert (seen, "partition: natural" in told) == ({0: {0}, 1: {1}, 2: {2}}, False)


def test_a_stored_run_keeps_its_pooled_partition(tmp_path):
    first, _ = train_sites(config(partition="dirichlet"), tmp_path, sites())
    assert train_sites(config(rounds=2), tmp_path, sites(), resume=True)[0] == first


def test_several_files_are_pooled_with_a_warning(tmp_path):
    for name, (x, y, *_) in sites().items():
        rows = [f"{a},{b},{label}" for (_, a, b, _), label in zip(x, y, strict=True)]
        (tmp_path / f"{name}.csv").write_text("\n".join(["a,b,y", *rows]))
    files = {"name": "files", "train": str(tmp_path / "*.csv"), "holdout": 0.2}
    result = hpc_fl.train(config(data=files, model="logistic", parties=3), run_dir=tmp_path / "run")
    assert "3 files are pooled" in notices(result)


SECONDS = 1.7e9 + 0.3 + torch.arange(24, dtype=torch.float64)[:, None]
TARGETS = torch.sin(SECONDS % 60)
PAIRS = list(zip(SECONDS, TARGETS, strict=True))
FLOAT64_DATA = {
    "arrays": lambda: hpc_fl.from_arrays("series", SECONDS, TARGETS, SECONDS, TARGETS),
    "sites": lambda: {"a": (SECONDS, TARGETS, SECONDS, TARGETS), "b": (SECONDS, TARGETS, SECONDS, TARGETS)},
    "tensors": lambda: hpc_fl.from_torch(TensorDataset(SECONDS, TARGETS), TensorDataset(SECONDS, TARGETS)),
    "by party": lambda: hpc_fl.from_torch({"meter": PAIRS}, PAIRS),
    "in memory": lambda: hpc_fl.from_torch({"meter": PAIRS}, PAIRS, on_demand=False),
    "dictionaries": lambda: hpc_fl.from_torch(*[[{"seconds": x, "labels": y} for x, y in PAIRS]] * 2),
}


def train_seasonal(dataset, dtype, folder, accept=(), **options):
    seen = set()

    class Seasonal(nn.Linear):
        def forward(self, seconds):
            seen.update(seconds.flatten().tolist())
            return super().forward(torch.sin(seconds % 60))

    settings = config(parties=2, partition="shuffle", training={"executor": "loop"}, rounds=2, accept=accept)
    arguments = {"dataset": dataset, "run_dir": folder, **options}
    result = hpc_fl.train(settings, model=lambda: Seasonal(1, 1, dtype=dtype), **arguments)
    return {one for one in seen if one > 1}, result  # The model's trial may use placeholders.


@pytest.mark.parametrize("kind", FLOAT64_DATA)
def test_only_a_float64_model_gets_float64_inputs_unrounded(kind, tmp_path):
    dataset = FLOAT64_DATA[kind]()
    assert train_seasonal(dataset, torch.float64, tmp_path / "double")[0] == set(SECONDS.flatten().tolist())
    assert train_seasonal(dataset, torch.float32, tmp_path / "single", ["rounded_data"])[0] == {1.7e9}


def test_inputs_that_float32_blurs_are_refused_unless_the_run_has_begun(tmp_path):
    blurred = FLOAT64_DATA["arrays"]()
    with pytest.raises(DataError, match="erases the differences"):
        train_seasonal(blurred, torch.float32, tmp_path / "blurred")
    train_seasonal(blurred, torch.float32, tmp_path / "blurred", ["rounded_data"])
    train_seasonal(blurred, torch.float32, tmp_path / "blurred", resume=True)
    centred = SECONDS - SECONDS.mean()
    dataset = hpc_fl.from_arrays("series", centred, TARGETS, centred, TARGETS)
    assert "erases" not in notices(train_seasonal(dataset, torch.float32, tmp_path / "centred")[1])


@pytest.mark.parametrize("kind", FLOAT64_DATA)
def test_a_run_of_format_6_resumes_although_its_inputs_are_no_longer_rounded(kind, tmp_path):
    train_seasonal(FLOAT64_DATA[kind](), torch.float32, tmp_path, ["rounded_data"])
    begun_in_format_6(tmp_path)
    seen, _ = train_seasonal(FLOAT64_DATA[kind](), torch.float64, tmp_path, resume=True)
    assert seen <= set(SECONDS.flatten().tolist())
    assert seen != {1.7e9}


TEXTS = ['Grüße "a"\nline', "second\u2028record"]
JOINED = "\n\n".join(TEXTS)


def lines(records, **options):
    return "".join(json.dumps(record, **options) + "\r\n" for record in records)


def learnt_text(folder, name, content, **options):
    (folder / name).write_text(content, newline="")
    (folder / "test.txt").write_text("held out")
    source = text(str(folder / name), test=str(folder / "test.txt"), length=400, **options).train
    x, y = source.rows(np.arange(1))
    return bytes([x[0, 0], *y[y >= 0]]).decode()


@pytest.mark.parametrize(
    ("name", "content", "options"),
    [
        ("a.jsonl", lines({"title": "t", "text": one} for one in TEXTS), {}),
        ("a.txt", lines(({"id": 1, "content": one} for one in TEXTS), ensure_ascii=False), {}),
        ("a.json", "\ufeff" + json.dumps([{"text": one} for one in [*TEXTS, None]], indent=2), {}),
        ("a.jsonl", lines(TEXTS), {}),
        ("a.jsonl", lines({"text": "no", "answer": one} for one in TEXTS), {"field": "answer"}),
    ],
)
def test_a_language_model_learns_the_text_of_json_records(name, content, options, tmp_path):
    assert learnt_text(tmp_path, name, content, **options) == JOINED


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (lines([{"prompt": "p", "answer": "a"}]), "keys prompt, answer. Which is the text"),
        (lines([{"id": "7", "messages": [{"content": "a"}]}]), "keys id, messages"),
        (lines([{"text": "a"}, {"body": "b"}]), "record 2 has no string under 'text'"),
        ('{"text": "a"}\n{"text": \n', "line 2: not JSON"),
    ],
)
def test_json_without_a_clear_text_field_is_an_error_unless_it_is_wanted_raw(content, said, tmp_path):
    with pytest.raises(DataError, match=said):
        learnt_text(tmp_path, "a.jsonl", content)
    assert learnt_text(tmp_path, "a.jsonl", content, field=False) == content.replace("\r", "")


def test_prose_that_begins_with_a_bracket_is_no_json(tmp_path):
    assert learnt_text(tmp_path, "a.txt", "[Enter Hamlet]\n{sic}") == "[Enter Hamlet]\n{sic}"


def test_a_stored_text_run_keeps_reading_json_as_it_is():
    assert (
        hpc_fl.make_config({"format": 6, "data": {"name": "text"}, "model": "transformer"}).data.field
        is False
    )
