"""A run's functions get their arguments as written, and its folder states what it has trained with."""

import json
from collections import Counter
from datetime import date

import pytest
import torch
import yaml

import hpc_fl
from hpc_fl.cli.app import load
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.config.values import same_value
from hpc_fl.core.outputs import replace_durably
from hpc_fl.engine.features.elastic.preparation import configuration_facts
from hpc_fl.engine.report.folder import read_run
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.session import batch_job
from hpc_fl.errors import ConfigError, DataError, HpcFlError

SEEN = []
WRITTEN = '{0: 1.0, revision: "1234e56", day: 2026-01-02, limits: [.inf, .nan], tags: !!set {a}}'
VALUE = {
    0: 1.0,
    "revision": "1234e56",
    "day": date(2026, 1, 2),
    "limits": [float("inf"), float("nan")],
    "tags": {"a"},
}
IN_FORMAT_15 = {"0": 1.0, "revision": "1234e56", "day": "2026-01-02", "limits": [None, None], "tags": ["a"]}
QUIET = [
    "parties=2",
    "rounds=1",
    *(f"telemetry.{key}=false" for key in ("tensorboard", "progress", "report")),
]


def net(x=None):
    SEEN.append(x)
    return torch.nn.Linear(30, 2)


def settings(*further):
    SEEN.clear()
    model = [f"model={__name__}:net", f"model.args.x={WRITTEN}"]
    return hpc_fl.load_config(None, ["data=breast_cancer", *model, *QUIET, *further])


def has_seen_only(value):
    return bool(SEEN) and all(same_value(seen, value) for seen in SEEN)


def make_format_15(folder, argument=None):
    run = RunDir(folder)
    tree = yaml.safe_load(run.config.read_text()) | {"format": 15}
    if argument is not None:
        tree["model"]["args"]["x"] = argument
    run.config.write_text(yaml.safe_dump(tree))  # It does not quote 1234e56.
    run.config_lock.unlink()
    run.versions.write_text(json.dumps(run.facts() | {"format": 15}))


def edit(folder, old, new):
    text = RunDir(folder).config.read_text()
    assert old in text
    RunDir(folder).config.write_text(text.replace(old, new))


def test_every_rank_gets_the_arguments_in_a_new_run_and_in_a_resume(tmp_path):
    config = settings()
    run_ranks(2, lambda transport: hpc_fl.train(config, run_dir=tmp_path, transport=transport))
    assert has_seen_only(VALUE)
    SEEN.clear()
    hpc_fl.train(load(["rounds=2"], tmp_path), run_dir=tmp_path, resume=True)
    assert has_seen_only(VALUE)
    with pytest.raises(ConfigError, match=r"model\.args\.x\.0"):
        hpc_fl.train(settings("model.args.x.0=2.0"), run_dir=tmp_path, resume=True)
    json.dumps(configuration_facts(config, {}), allow_nan=False)  # Elastic workers compare these.


def test_an_older_run_keeps_the_arguments_with_which_it_began(tmp_path):
    hpc_fl.train(settings(), run_dir=tmp_path)
    make_format_15(tmp_path, IN_FORMAT_15)
    for rounds in (2, 3):
        hpc_fl.train(settings(f"rounds={rounds}"), run_dir=tmp_path, resume=True)
        assert has_seen_only(IN_FORMAT_15)
    with pytest.raises(ConfigError, match=r"model\.args\.x\.0"):
        hpc_fl.train(settings("model.args.x.0=2.0"), run_dir=tmp_path, resume=True)


@pytest.mark.parametrize(
    ("old", "new", "key"),
    [("lr: 0.1\n", "lr: 0.5\n", "training.optimizer.lr"), ("\nseed: 0", "\nseed: 1", "seed")],
    ids=["lr", "seed"],
)
def test_an_edit_that_changes_the_result_is_refused(tmp_path, old, new, key):
    config = settings("training.optimizer.lr=0.1")
    hpc_fl.train(config, run_dir=tmp_path)
    trained = read_run(tmp_path).config
    edit(tmp_path, old, new)
    for asked in (config, load([], tmp_path), hpc_fl.load_config(tmp_path / "config.yaml")):
        with pytest.raises(ConfigError, match=f"{key}: got .* an edit to"):
            hpc_fl.train(asked, run_dir=tmp_path, resume=True)
    assert read_run(tmp_path).config == trained


def test_an_edit_of_the_rounds_counts_unless_the_start_sets_them(tmp_path):
    unset = hpc_fl.load_config(None, ["data=breast_cancer", "model=logistic", *set(QUIET) - {"rounds=1"}])
    hpc_fl.train(hpc_fl.make_config(unset.tree(), ["rounds=1"]), run_dir=tmp_path)
    starts = [lambda: unset, lambda: load([], tmp_path), lambda: load(["rounds=4"], tmp_path)]
    for done, (edited, start) in enumerate(zip((2, 3, 9), starts, strict=True), start=1):
        edit(tmp_path, f"\nrounds: {done}\n", f"\nrounds: {edited}\n")
        hpc_fl.train(start(), run_dir=tmp_path, resume=True)
        assert RunDir(tmp_path).kept_config().rounds == done + 1
        assert RunDir(tmp_path).edited_config() is None


def test_an_older_run_resumes_on_a_table_that_it_has_read_in_one_encoding(tmp_path):
    lines = [f"{row},{('geheilt', 'rückfällig')[row % 2]}\n" for row in range(40)]
    table = tmp_path / "table.csv"
    mixed = ("dose,outcome\n" + "".join(lines[:-3])).encode() + "".join(lines[-3:]).encode("cp1252")
    table.write_text(mixed.decode("cp1252"))  # That is what format 15 has read.
    data = ["data=files", f"data.train={table}", "data.target=outcome", "data.encoding=cp1252"]
    config = hpc_fl.load_config(None, [*data, "model=logistic", "partition=shuffle", *QUIET])
    hpc_fl.train(config, run_dir=tmp_path / "run")
    table.write_bytes(mixed)
    with pytest.raises(DataError, match=r"line 39 .* repair"):
        hpc_fl.train(config, run_dir=tmp_path / "new")
    make_format_15(tmp_path / "run")
    hpc_fl.train(config, run_dir=tmp_path / "run", resume=True)


def test_a_run_on_other_data_is_not_titled_digits_but_is_found_by_that_name(tmp_path):
    config = hpc_fl.load_config(None, ["model=logistic", f"runs={tmp_path}", *QUIET])
    x = torch.randn(40, 4, generator=torch.Generator().manual_seed(0))
    dataset = hpc_fl.from_arrays("toy", x, (x[:, 0] > 0).long(), -x, (x[:, 0] < 0).long())
    config = hpc_fl.make_config(config.tree(), ["partition=shuffle"])
    folder = hpc_fl.train(config, dataset=dataset).run_dir
    assert json.loads((folder / "events.jsonl").read_text().splitlines()[0])["name"] == "unnamed"
    assert hpc_fl.train(config, dataset=dataset, resume=True).run_dir == folder
    assert folder.name.startswith("digits-")
    assert [asked.title() for asked in (config, settings(), settings("name=mine"))] == [
        "digits",
        "breast_cancer",
        "mine",
    ]


def samples(x=None):
    SEEN.append(x)
    inputs = torch.randn(20, 30, generator=torch.Generator().manual_seed(0))
    return inputs, torch.arange(20) % 2, inputs[:4] + 1, torch.arange(4) % 2


def test_an_older_run_keeps_the_arguments_of_a_sites_data(tmp_path):
    def config(rounds):
        data = {"name": f"{__name__}:samples", "local": True, "args": {"x": {0: 1.0}}}
        return hpc_fl.make_config({"data": data, "model": "logistic", "rounds": rounds}, QUIET[2:])

    hpc_fl.train(config(1), run_dir=tmp_path)
    make_format_15(tmp_path)
    edit(tmp_path, " 0: 1.0", " '0': 1.0")
    SEEN.clear()
    hpc_fl.train(config(2), run_dir=tmp_path, resume=True)
    assert has_seen_only({"0": 1.0})


def test_a_script_in_a_job_continues_the_run_of_an_earlier_release(tmp_path, monkeypatch):
    hpc_fl.train(settings("seed=5"), run_dir=tmp_path)
    make_format_15(tmp_path, IN_FORMAT_15)
    monkeypatch.setattr(batch_job, "job_folder", lambda: tmp_path)
    monkeypatch.setattr(batch_job, "claim_job_folder", lambda _: False)  # The old release had another digest.
    monkeypatch.setattr(batch_job, "_FOLDERS_SO_FAR", [])
    monkeypatch.setattr(batch_job, "_CALLS_SO_FAR", Counter())
    monkeypatch.setattr(RunDir, "has_completed", lambda _: True)
    for other in (settings("seed=6"), settings()):  # The second has the default seed.
        assert batch_job.run_in_job(other, None, resume=False, all_ranks=True)[0].parent == tmp_path
    longer = settings("seed=5", "rounds=2")
    assert batch_job.run_in_job(longer, None, resume=False, all_ranks=True) == (tmp_path, True)


def test_a_resume_whose_second_write_fails_can_be_repeated(tmp_path, monkeypatch):
    hpc_fl.train(settings("training.executor=hogwild"), run_dir=tmp_path)
    written = []

    def fails_the_second(path, data, **options):
        written.extend(name for name in ("config.yaml", "config.lock.yaml") if name == path.name)
        if len(written) == 2:
            raise OSError("the quota is full")
        replace_durably(path, data, **options)

    with monkeypatch.context() as patch:
        patch.setattr("hpc_fl.engine.rundir.replace_durably", fails_the_second)
        with pytest.raises(HpcFlError):
            hpc_fl.train(settings("training.executor=loop", "rounds=2"), run_dir=tmp_path, resume=True)
    hpc_fl.train(settings("rounds=2"), run_dir=tmp_path, resume=True)
    assert RunDir(tmp_path).kept_config().rounds == 2


def test_the_lock_is_as_private_as_the_configuration(tmp_path):
    hpc_fl.train(settings(), run_dir=tmp_path)
    RunDir(tmp_path).config.chmod(0o600)
    hpc_fl.train(settings("rounds=2"), run_dir=tmp_path, resume=True)
    assert RunDir(tmp_path).config_lock.stat().st_mode & 0o777 == 0o600


def test_a_resume_names_an_edit_that_its_own_settings_replace(tmp_path, caplog):
    hpc_fl.train(settings(), run_dir=tmp_path)
    edit(tmp_path, "\nrounds: 1\n", "\nrounds: 5\n")
    hpc_fl.train(settings("rounds=2"), run_dir=tmp_path, resume=True)
    assert "config.yaml for rounds" in caplog.text
