"""On a resume, a key that the user has not set takes its stored value."""

import shutil

import pytest
import yaml
from laws.training_laws import QUIET

import hpc_fl
from hpc_fl.checkpoint.migrations import migrate_config
from hpc_fl.config import load_config, make_config
from hpc_fl.config.functions import import_function
from hpc_fl.config.split_choice import SplitKind, choose_split
from hpc_fl.engine.resumed_config import config_for_resume, settings_for_job
from hpc_fl.engine.rundir import DATA, GIVEN, RunDir
from hpc_fl.errors import ConfigError

BASE = {"data": "breast_cancer", "model": "logistic", "telemetry": QUIET}
RING = "exchange.topology=ring"
CLIP = "exchange.transforms=[{name: adaptive_clip%s}]"


def stored(folder, *settings):
    run = RunDir(folder)
    run.create(make_config(BASE, settings), {GIVEN: [], DATA: None})
    return run


@pytest.mark.parametrize(
    ("repeated", "omitted"),
    [
        ([], ["training.optimizer.lr=0.3", "training.optimizer.momentum=0.5", "seed=3", "parties=4"]),
        ([], ["strategy=fedprox", "exchange.codec=fourbit", "partition=shuffle"]),
        (["strategy=fedadam"], ["strategy.lr=0.3"]),
        (["training.optimizer=Adam"], ["training.optimizer.lr=0.1"]),
        (["exchange.codec=onebit"], ["exchange.codec.block=null"]),
        (["exchange.codec=onebit", RING], ["exchange.codec.block=128"]),
        (["exchange.codec=topk", RING], ["exchange.codec.ratio=0.01", "exchange.gossip.method=choco"]),
        (["exchange.codec=topk"], ["exchange.codec.ratio=0.3"]),
        (["exchange.codec=qsgd"], ["exchange.codec.rounding=nearest", "exchange.codec.width=2"]),
        ([CLIP % ""], [CLIP % ", quantile: 0.3"]),
        (["training.dp.multiplier=1", "data={name: npz, path: own.npz}"], ["partition=dirichlet"]),
        ([], ["rounds=77", "checkpoint.keep=7", "evaluate.every=3"]),
    ],
    ids=str,
)
def test_omitted_keys_take_their_stored_values(repeated, omitted, tmp_path):
    run = stored(tmp_path, *repeated, *omitted)
    asked = make_config(BASE, repeated)
    assert asked != run.kept_config()
    assert config_for_resume(run, asked) == run.kept_config()

    (tmp_path / "submitted.yaml").write_text(settings_for_job(run, asked))
    assert config_for_resume(run, load_config(tmp_path / "submitted.yaml")) == run.kept_config()


@pytest.mark.parametrize("setting", ["training.optimizer.lr=0.1", "exchange.codec.ratio=0.01", "seed=0"])
def test_a_key_that_is_set_to_its_default_is_a_change(setting, tmp_path):
    run = stored(tmp_path, "training.optimizer.lr=0.3", "exchange.codec={name: topk, ratio: 0.3}", "seed=1")
    with pytest.raises(ConfigError, match=f"{setting.partition('=')[0]}: got .* start a new run"):
        config_for_resume(run, make_config(BASE, ["exchange.codec=topk", setting]))


def test_a_site_must_repeat_the_settings_of_its_data(tmp_path):
    files = "data={name: files, train: site.csv}"
    run = stored(tmp_path, files, "data.local=true", "data.least=20")
    with pytest.raises(ConfigError, match=r"data\.least: got 5, but the run .* has 20"):
        config_for_resume(run, make_config(BASE, [files, "data.local=true"]))
    with pytest.raises(ConfigError, match=r"data\.local: got False"):
        config_for_resume(run, make_config(BASE, [files, "data.least=20"]))
    assert config_for_resume(run, make_config(BASE, [files, "data.local=true", "data.least=20"])).data.local


def test_a_site_need_not_set_what_a_migration_has_stored(tmp_path):
    files = "data={name: files, train: site.csv, local: true}"
    run = stored(tmp_path, files, "data.decimal=.", "data.features=['*']", "data.prepare=none")
    assert config_for_resume(run, make_config(BASE, [files])) == run.kept_config()


def test_a_resume_names_the_limits_that_it_keeps_and_lets_the_user_lift_them(tmp_path, caplog):
    run = stored(tmp_path, "stop.patience=2")
    assert config_for_resume(run, make_config(BASE)).stop.patience == 2
    assert "keeps what this start does not set: stop." in caplog.text
    caplog.clear()
    assert config_for_resume(run, make_config(BASE, ["stop=null"])).stop is None
    assert not caplog.text


def test_another_monitor_takes_neither_the_stored_direction_nor_the_stored_target(tmp_path):
    run = stored(tmp_path, "evaluate={monitor: f1, mode: max}", "stop={score: 0.9, patience: 5}")
    same = config_for_resume(run, make_config(BASE, ["evaluate.monitor=f1"]))
    assert (same.evaluate.mode, same.stop.score) == ("max", 0.9)
    other = config_for_resume(run, make_config(BASE, ["evaluate.monitor=error_rate"]))
    assert (other.evaluate.mode, other.stop.score, other.stop.patience) == (None, None, 5)
    chosen = config_for_resume(
        run, make_config(BASE, ["evaluate={monitor: loss, mode: min}", "stop.score=2"])
    )
    assert (chosen.evaluate.mode, chosen.stop.score) == ("min", 2)


@pytest.mark.every_case
@pytest.mark.parametrize(
    ("began", "asked", "kind", "microbatches"),
    [
        ("stages=2 trace=true microbatches=3", "stages=2", SplitKind.TRACED, 3),
        ("stages=2 microbatches=4", "stages=2", SplitKind.TRACED, 4),  # Early releases stored no kind.
        ("microbatches=4", "stages=2", SplitKind.UNTRACED, None),  # They also stored this without a split.
        (
            "stages=2 trace=false schedule=fill_drain",
            "stages=2 schedule=fill_drain",
            SplitKind.UNTRACED,
            None,
        ),
        ("stages=2 trace=false", "stages=2 microbatches=2", SplitKind.TRACED, 2),
    ],
)
def test_a_resume_keeps_the_kind_of_split(began, asked, kind, microbatches, tmp_path):
    run = stored(tmp_path, *(f"parallel.{setting}" for setting in began.split()))
    resumed = config_for_resume(run, make_config(BASE, [f"parallel.{setting}" for setting in asked.split()]))
    assert (choose_split(resumed).kind, resumed.parallel.microbatches) == (kind, microbatches)


def test_an_elastic_resume_opens_its_data_with_the_stored_settings(tmp_path):
    def train(folder, rounds, *settings):
        config = make_config(BASE | {"data": "synthetic", "parties": 2, "rounds": rounds}, settings)
        return hpc_fl.train(config, run_dir=tmp_path / folder, resume=True, elastic=True)

    uninterrupted = train("whole", 2, "data.samples=200", "seed=3")
    train("parts", 1, "data.samples=200", "seed=3")
    assert train("parts", 2).loss == uninterrupted.loss


def test_where_and_how_the_ranks_run_is_not_taken_over(tmp_path):
    run = stored(tmp_path, "parallel.stages=2", "device=cpu", "comm.transport=torch", "elastic.enabled=true")
    resumed = config_for_resume(run, make_config(BASE))
    assert (resumed.parallel.total, resumed.device, resumed.comm.transport) == (1, "auto", "auto")
    assert not resumed.elastic.enabled


@pytest.mark.parametrize(
    "name",
    """topology:ring topology.static:ring topology.topology:ring robust:Krum robust.median:Median
    robust.attack:Broken compression.topk:TopK compression.onebit:OneBit strategies.fedadam:FedAdam
    models.logistic:logistic data.digits:digits data.synthetic:synthetic data:files data.files:files data:npz
    data.npz:npz data.images:mnist training.losses:Balanced training.cohort:Listed training.chances:auroc
    gossip.topology:ring""".split(),  # noqa: SIM905
)
def test_a_stored_name_of_a_moved_component_is_rewritten(name):
    tree = migrate_config({"transforms": [{"name": f"hpc_fl.{name}"}], "text": "hpc_fl.topology"}, since=14)
    assert callable(import_function(tree["transforms"][0]["name"], "name"))
    assert tree["text"] == "hpc_fl.topology"


def test_a_run_that_names_an_old_module_resumes(tmp_path, released_run):
    results = []
    for topology in ("hpc_fl.topology:ring", "ring"):
        run = RunDir(shutil.copytree(released_run("852a45d3/gossip"), tmp_path / topology[:4]))
        tree = yaml.safe_load(run.config.read_text())
        tree["exchange"]["topology"] = {"name": topology} | ({"args": {}} if ":" in topology else {})
        run.config.write_text(yaml.safe_dump(tree | {"rounds": 6}))
        results.append(hpc_fl.train(run.kept_config(), run_dir=run.path, resume=True))
    assert results[0].outcome.rounds_done == 6
    assert results[0].loss == results[1].loss
