"""Resuming from a damaged run folder either continues unchanged or reports what is wrong."""

import hashlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import yaml
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from laws.training_laws import params_of, run

from hpc_fl.comm.threads.transport import solo
from hpc_fl.engine.report.folder import read_run
from hpc_fl.engine.report.html import render
from hpc_fl.errors import ConfigError, HpcFlError

MANIFEST = "checkpoints/round-00000002/manifest.json"
BEST = "checkpoints/best.json"
FILES = ("config.yaml", "versions.json", "metrics.jsonl", "events.jsonl", BEST, MANIFEST)
OTHERS: tuple[Any, ...] = ("text", 7, [], {}, None, [1, "x"], {"a": 1}, -1.5)


@pytest.fixture(scope="module")
def kept(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, torch.Tensor]:
    """A run of two rounds, and the parameters that two more end with."""
    folder = tmp_path_factory.mktemp("kept")
    run(solo(), folder / "run", rounds=2, checkpoint={"every": 1})
    shutil.copytree(folder / "run", folder / "whole")
    return folder / "run", params_of(run(solo(), folder / "whole", checkpoint={"every": 1}, resume=True))


def _places(tree: Any, at: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    yield at
    items = tree.items() if isinstance(tree, dict) else enumerate(tree) if isinstance(tree, list) else ()
    for key, inner in items:
        yield from _places(inner, (*at, key))


def _replaced(tree: Any, at: tuple[Any, ...], value: Any) -> Any:
    if not at:
        return value
    copy = tree.copy()
    copy[at[0]] = _replaced(tree[at[0]], at[1:], value)
    return copy


def _mutated(name: str, text: str, draw: Any) -> str:
    """Cut short, or with another value in some place; a manifest is signed again."""
    if draw(st.booleans(), label="cut"):
        return text[: draw(st.integers(0, len(text) - 1), label="length")]
    head = ""
    line = text
    tail = ""
    if name.endswith("jsonl"):
        lines = text.splitlines(keepends=True)
        number = draw(st.integers(0, len(lines) - 1), label="line")
        head = "".join(lines[:number])
        line = lines[number]
        tail = "".join(lines[number + 1 :])
    tree = yaml.safe_load(line)
    if name == MANIFEST:
        del tree["sha256"]
    place = draw(st.sampled_from(list(_places(tree))), label="place")
    value = _replaced(tree, place, draw(st.sampled_from(OTHERS), label="value"))
    if name == MANIFEST and isinstance(value, dict):
        rest = json.dumps(value)[1:]
        return f'{{"sha256": "{hashlib.sha256(rest.encode()).hexdigest()}",\n{rest}'
    return head + json.dumps(value) + "\n" + tail


@pytest.fixture(autouse=True)
def _fast(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without plots, which see only what has been checked."""
    monkeypatch.setattr("hpc_fl.engine.report.html._PLOTS", {})


@pytest.mark.slow
@given(st.data())
@settings(
    max_examples=40,
    derandomize=True,
    phases=[Phase.generate],
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
def test_damage_is_named_or_does_no_harm(
    kept: tuple[Path, torch.Tensor], tmp_path: Path, data: st.DataObject
) -> None:
    folder, whole = kept
    name = data.draw(st.sampled_from(FILES), label="file")
    copy = tmp_path / "run"
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(folder, copy)
    (copy / name).write_text(_mutated(name, (copy / name).read_text(), data.draw))
    told = []
    resumed = None
    try:
        render(read_run(copy))
    except HpcFlError as error:
        told.append(str(error))
    try:
        resumed = run(solo(), copy, checkpoint={"every": 1}, resume=True)
    except HpcFlError as error:
        told.append(str(error))
    assert resumed is None or torch.equal(params_of(resumed), whole)
    assert not any("\n" in line for line in told), told
    assert all(str(copy) in line or "checkpoint of round 2" in line for line in told), told


@pytest.mark.parametrize("name", ["config.yaml", "versions.json"])
@pytest.mark.parametrize("text", [None, "", "{}", "[]", "rounds: 2\n"])
def test_a_run_without_its_initial_files_is_refused(
    kept: tuple[Path, torch.Tensor], tmp_path: Path, name: str, text: str | None
) -> None:
    """Never replaced by defaults."""
    copy = tmp_path / "run"
    shutil.copytree(kept[0], copy)
    (copy / name).unlink()
    if text is not None:
        (copy / name).write_text(text)
    with pytest.raises(ConfigError, match=name):
        run(solo(), copy, resume=True)
    with pytest.raises(ConfigError, match="holds a run"):
        run(solo(), copy)
