"""Run folders of every released format open, and resume to the values that their own release computed."""

import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from laws.training_laws import run
from pydantic import BaseModel
from safetensors.torch import load_file
from support.released_runs import RELEASED, ReleasedRuns, expected_scores
from torch import Tensor, nn

from hpc_fl.checkpoint import CheckpointStore, Snapshot, migrations
from hpc_fl.cli.app import load
from hpc_fl.cli.export import export
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config, load_config
from hpc_fl.config.load import sections_in
from hpc_fl.config.section import name_of
from hpc_fl.engine.report import write_report
from hpc_fl.engine.report.groups import read_groups
from hpc_fl.engine.resumed_config import config_for_resume
from hpc_fl.engine.rundir import RunDir
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError, HpcFlError

pytestmark = pytest.mark.every_case

RUNS = list(expected_scores())
FIRST = "6520c21"
RELEASES = sorted(path.parent for path in RELEASED.glob("*/keys.txt"))
SUMS = ("topk", "lowrank")
"""Where each rank encodes the sum of its parties, so that their number makes a difference."""
LOSSES_TODAY = {
    "d2424352/gossip_topk": 0.08551,
    "90a5711e/topk": 0.18686,
    "a43dc5f4/topk": 0.18686,
    "a43dc5f4/momentum_topk": 0.10754,
}
"""The runs that reach another loss than in their release: top-k now rotates under gossip, or starts ahead."""


class Masked(nn.Module):
    """Statistics that training changes, and a buffer that nobody does."""

    mask: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(5)
        self.last = nn.Linear(5, 3)
        self.register_buffer("mask", torch.ones(5))

    def forward(self, x: Tensor) -> Tensor:
        y: Tensor = self.last(self.norm(x) * self.mask)
        return y


def masked(**_: Any) -> nn.Module:
    """Named in configurations."""
    return Masked()


def resumed(folder: Path, ranks: int, **changes: Any) -> tuple[int, float, float]:
    """The round, accuracy and loss to which a run comes."""
    settings = [f"{key}={json.dumps(value)}" for key, value in changes.items()]
    asked = load([*settings], folder)

    def go_on(transport: Transport) -> tuple[int, float, float]:
        result = Session(asked, transport, run_dir=folder, resume=True).run()
        return result.outcome.rounds_done, result.accuracy or 0.0, result.loss

    return run_ranks(ranks, go_on)[0]


def kept(folder: Path) -> Snapshot:
    parties = RunDir(folder).kept_config().parties
    snapshot = CheckpointStore(folder / "checkpoints").read(solo(), range(parties))
    assert snapshot is not None
    return snapshot


CASES = [(name, 2) for name in RUNS] + [(name, 3) for name in RUNS if name.startswith(FIRST)]


def case_id(value: str | int) -> str:
    """Return a run's id as tests/support/costs.json has it, or the number of ranks."""
    if isinstance(value, int):
        return str(value)
    return f"released/{value}"[-16:].replace("/", "-")


@pytest.mark.parametrize(("name", "ranks"), CASES, ids=case_id)
def test_a_stored_run_resumes_to_the_values_of_its_own_release(
    name: str, ranks: int, tmp_path: Path, released_run: ReleasedRuns
) -> None:
    folder = released_run(name)
    shutil.copytree(folder, tmp_path / "run")
    expected = dict(expected_scores()[name])
    expected["loss"] = LOSSES_TODAY.get(name, expected["loss"])
    near = 1e-4 if ranks == 2 or folder.name not in SUMS else 1e-2
    found = resumed(tmp_path / "run", ranks, rounds=8)
    assert found == pytest.approx(tuple(expected.values()), abs=near)


def test_a_run_without_further_rounds_leaves_its_model(tmp_path: Path, released_run: ReleasedRuns) -> None:
    shutil.copytree(released_run(f"{FIRST}/fedavg"), tmp_path / "run")
    assert resumed(tmp_path / "run", 1)[0] == 4
    assert (tmp_path / "run" / "model.safetensors").exists()


def test_every_format_has_a_folder(released_run: ReleasedRuns) -> None:
    """A step in hpc_fl/checkpoint/migrations.py needs one in tests/released."""
    assert {kept(released_run(name)).format for name in RUNS} >= set(range(1, migrations.FORMAT))


def keys(kind: type[BaseModel], section: str = "") -> Iterator[str]:
    """All keys of a configuration; a component's name stands behind its key: data[files].train."""
    for key, field in kind.model_fields.items():
        yield f"{section}{key}"
        for inner in sections_in(field.annotation):
            name = name_of(inner)
            yield from keys(inner, f"{section}{key}[{name}]." if name else f"{section}{key}.")


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_runs_of_a_release_get_every_key_that_came_later(release: Path, released_run: ReleasedRuns) -> None:
    """A key without a value here needs one in hpc_fl/checkpoint/migrations.py."""
    before = set((release / "keys.txt").read_text().split())
    format_ = kept(released_run(f"{release.name}/fedavg")).format
    missing = []
    for key in sorted(set(keys(Config)) - before):
        section, _, last = key.rpartition(".")
        there = {one.rpartition(".")[2]: None for one in before if one.rpartition(".")[0] == section}
        tree: dict[str, Any] = {}
        holder = tree
        for part in filter(None, section.split(".")):
            name, _, chosen = part.rstrip("]").partition("[")
            holder[name] = holder = {"name": chosen}
        holder.update({name: None for name in there if name != "name"})
        found = migrations.migrate_config(tree, since=format_)
        for part in filter(None, section.split(".")):
            found = found[part.partition("[")[0]]
        missing += [key] if there and last not in found else []
    assert missing == []


def test_a_run_with_a_patient_number_as_a_feature_keeps_it(tmp_path: Path) -> None:
    """As 8d30dc4 did. The file that the run was started with still names no features."""
    rows = [f"{100 + 7 * n % 31},{n % 9},{n % 2}" for n in range(30)]
    (tmp_path / "a.csv").write_text("\n".join(["PatientID,dose,y", *rows]))
    asked: dict[str, Any] = {
        "data": {"name": "files", "train": str(tmp_path / "a.csv"), "holdout": 0.2}, "parties": 1,
        "partition": "shuffle", "model": "logistic", "rounds": 1,
    }  # fmt: skip
    old = migrations.migrate_config(asked, since=2)
    assert run(solo(), tmp_path / "run", **old).context.parties.dataset.train.shape == (2,)
    resumed = run(solo(), tmp_path / "run", resume=True, **(asked | {"rounds": 2}))
    assert resumed.context.parties.dataset.train.shape == (2,)
    assert run(solo(), tmp_path / "new", **asked).context.parties.dataset.train.shape == (1,)


def test_buffers_stored_in_the_format_1_parameter_vector_are_recovered(tmp_path: Path) -> None:
    """And constants, which travelled too, are left out."""
    changes: dict[str, Any] = {"exchange": {"topology": "ring"}, "model": f"{__name__}:masked", "rounds": 1}
    session = run(solo(), tmp_path / "run", partition="shuffle", **changes)
    today = session.federation.snapshot()
    former = session.federation.snapshot()
    mask = torch.ones(5)
    end = session.context.model.trainable
    former.format = 1
    parameters, statistics = former.tensors["params"].tensor_split([end])
    former.tensors["params"] = torch.cat([parameters, mask, statistics])
    for state in former.parties.values():
        state["own.model"] = torch.cat([state["own.model"], mask, state.pop("own.statistics")])
    migrations.migrate_checkpoint(former, session.context.model)
    assert torch.equal(former.tensors["params"], today.tensors["params"])
    for party, state in today.parties.items():
        assert former.parties[party].keys() == state.keys()
        assert all(torch.equal(former.parties[party][name], state[name]) for name in state)


def test_every_command_reads_a_read_only_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, released_run: ReleasedRuns
) -> None:
    copy = tmp_path / "copy"
    here = tmp_path / "here"
    monkeypatch.setattr("hpc_fl.engine.report.html._PLOTS", {})
    shutil.copytree(released_run(f"{FIRST}/choco"), copy)
    here.mkdir()
    monkeypatch.chdir(here)
    before = {path: path.stat().st_mtime_ns for path in copy.rglob("*")}
    copy.chmod(0o555)
    (row,) = read_groups([copy])
    assert row.values("rounds_done") == [4]
    assert write_report(copy) == Path("copy-report.html")
    export(copy, None, "safetensors", None)
    export(copy, "4", "pt", Path("four"))
    model = nn.Sequential(nn.Flatten(), nn.Linear(30, 2))
    model.load_state_dict(load_file("copy-round-00000004.safetensors"))
    model.load_state_dict(torch.load("four"))
    copy.chmod(0o755)
    assert {path: path.stat().st_mtime_ns for path in copy.rglob("*")} == before


def test_the_model_of_the_first_format_is_that_of_the_second(
    tmp_path: Path, released_run: ReleasedRuns
) -> None:
    export(released_run(f"{FIRST}/lowrank"), None, "safetensors", tmp_path / "model")
    found = load_file(tmp_path / "model")
    same = load_file(released_run("8d30dc4/lowrank") / "model.safetensors")
    assert found.keys() == same.keys()
    assert all(torch.allclose(found[name], same[name], atol=1e-6) for name in same)


def test_equal_runs_of_two_releases_are_compared_as_one_group(released_run: ReleasedRuns) -> None:
    assert len(read_groups([released_run(f"{commit}/topk") for commit in ("6520c21", "8d30dc4")])) == 1


def test_the_file_that_a_run_was_started_with_still_describes_it(released_run: ReleasedRuns) -> None:
    """Null may mean something else today."""
    overrides = ["checkpoint.every=2", "exchange.topology=ring", "exchange.codec=topk"]
    asked = load_config(RELEASED.parents[1] / "configs" / "breast_cancer.yaml", overrides)
    assert config_for_resume(RunDir(released_run(f"{FIRST}/choco")), asked).exchange.gossip.step == "codec"


@pytest.mark.parametrize("key", ["rounds", "training.epochs", "exchange.gossip.step"])
def test_a_damaged_configuration_of_the_first_format_is_refused(
    key: str, tmp_path: Path, released_run: ReleasedRuns
) -> None:
    shutil.copytree(released_run(f"{FIRST}/choco"), tmp_path / "run")
    file = tmp_path / "run" / "config.yaml"
    tree = section = yaml.safe_load(file.read_text())
    *sections, last = key.split(".")
    for name in sections:
        section = section[name]
    del section[last]
    file.write_text(yaml.safe_dump(tree))
    with pytest.raises(ConfigError, match=f"lacks {key}"):
        resumed(tmp_path / "run", 1)


def of_later_configuration(folder: Path) -> None:
    text = (folder / "config.yaml").read_text()
    (folder / "config.yaml").write_text(f"format: {migrations.FORMAT + 1}\nnovelty: 1\n{text}")


def of_later_checkpoint(folder: Path) -> None:
    snapshot = kept(folder)
    snapshot.format = migrations.FORMAT + 1
    CheckpointStore(folder / "checkpoints").write(snapshot, solo())


@pytest.mark.parametrize("age", [of_later_configuration, of_later_checkpoint])
def test_a_folder_of_a_later_format_is_refused_by_name(
    age: Callable[[Path], None], tmp_path: Path, released_run: ReleasedRuns
) -> None:
    shutil.copytree(released_run("8d30dc4/fedavg"), tmp_path / "run")
    age(tmp_path / "run")
    with pytest.raises(HpcFlError, match=r"run.*written by a newer hpc_fl"):
        resumed(tmp_path / "run", 1)
