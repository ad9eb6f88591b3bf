"""The examples of docs/examples under mpirun, as their readers start them."""

import ast
import json
import re
from math import log2
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support import instruction_example
from support.jobs import ROOT, mpirun
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    BertTokenizer,
)

EXAMPLES = ROOT / "docs" / "examples"
RELEASED = ROOT / "tests" / "released"
RANKS = 4
TIME_LIMIT = 240.0
LATE_PIXEL = "first gradient after the variance was frozen"
"""A pixel of the digits is blank throughout 1-bit Adam's warm-up."""


pytestmark = pytest.mark.usefixtures("mpi", "forked", "silent")


def start(program: list[str], folder: Path, ranks: int = RANKS) -> str:
    """Runs python with `program` on all ranks, working in `folder`; the output."""
    code, output = mpirun(ranks, *program, folder=folder, seconds=TIME_LIMIT)
    assert code == 0, output
    return output


def losses(run_dir: Path) -> list[float]:
    """The held-out losses of a run, round by round."""
    return [json.loads(line)["loss"] for line in (run_dir / "metrics.jsonl").read_text().splitlines()]


def test_own_model_example_trains(tmp_path: Path) -> None:
    script = EXAMPLES / "own_model.py"
    output = start([str(script)], tmp_path)
    said = [line for line in output.splitlines() if line.startswith("accuracy 0.")]
    assert len(said) == RANKS, output
    assert len(set(said)) == 1, "ranks disagree"
    assert float(said[0].split()[1].rstrip(",")) > 0.95
    (run_dir,) = (tmp_path / "runs").iterdir()
    assert losses(run_dir)[-1] < losses(run_dir)[0]


@pytest.mark.slow
def test_per_step_example_trains(tmp_path: Path, silent) -> None:
    silent.append(LATE_PIXEL)
    script = EXAMPLES / "per_step.py"
    output = start([str(script)], tmp_path)
    said = [line.split() for line in output.splitlines() if line.startswith("accuracy 0.")]
    assert len(said) == RANKS, output
    assert len({accuracy for _, accuracy, *_ in said}) == 1, "ranks disagree"
    assert float(said[0][1].rstrip(",")) > 0.9
    dense = 8 * (RANKS - 1) / RANKS
    assert all(float(sent) < dense / 3 for _, _, sent, *_ in said), "four fifths of the steps have 1 bit"


@pytest.mark.slow
def test_from_allreduce_to_gossip_in_one_line(tmp_path: Path) -> None:
    script = EXAMPLES / "per_step_gossip.py"
    # A measurement chooses the allreduce. Recursive doubling sends more than the other algorithms.
    messages_by_call = {f"{script}": [1.0], f"{script},allreduce": [2 * (RANKS - 1) / RANKS, log2(RANKS)]}
    output = start([str(RELEASED / "run_examples.py"), *messages_by_call], tmp_path)
    for call, messages in messages_by_call.items():
        lines = [line.removeprefix(f"{call}: ") for line in output.splitlines()]
        said = [line.split() for line in lines if line.startswith("accuracy 0.")]
        assert len(said) == RANKS, output
        assert len({accuracy for _, accuracy, *_ in said}) == 1, f"ranks disagree: {output}"
        assert float(said[0][1].rstrip(",")) > 0.9, output
        assert any(all(abs(float(line[2]) - 4 * one) < 0.4 for line in said) for one in messages), output


@pytest.mark.slow
def test_user_code_is_loaded_by_import_name(tmp_path: Path) -> None:
    run_dir = tmp_path / "run"
    settings = ["rounds=4", "telemetry.report=false", "telemetry.tensorboard=false"]
    start(["-m", "hpc_fl", "train", "own_code.yaml", *settings, "--run-dir", str(run_dir)], EXAMPLES)
    assert losses(run_dir)[-1] < losses(run_dir)[0]


def make_pretrained(folder: Path) -> None:
    """A small text classifier, in a folder as from the Hub."""
    words = "[PAD]", "[UNK]", "[CLS]", "[SEP]", "film", "awful"
    BertTokenizer(vocab={word: number for number, word in enumerate(words)}).save_pretrained(folder)
    config = BertConfig(
        vocab_size=len(words),
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=5,
        num_attention_heads=2,
    )
    BertForSequenceClassification(config).save_pretrained(folder)


@pytest.mark.slow
def test_fine_tuning_trains_only_the_upper_layer_of_a_pretrained_model(tmp_path: Path) -> None:
    """Its upper layer is trained, and the lower ones stay."""
    folder = tmp_path / "model"
    make_pretrained(folder)
    output = start([str(EXAMPLES / "pretrained.py"), str(folder)], tmp_path)
    said = [line for line in output.splitlines() if line.startswith("accuracy 0.")]
    assert len(said) == RANKS, output
    assert len(set(said)) == 1, "ranks disagree"
    (run_dir,) = (tmp_path / "runs").iterdir()
    before = load_file(folder / "model.safetensors")
    after = load_file(run_dir / "model.safetensors")
    changed = {name for name, tensor in before.items() if not torch.equal(tensor, after[f"inner.{name}"])}
    assert {name.split(".")[1] for name in changed if name.startswith("bert.")} == {"encoder", "pooler"}
    assert {name.split(".")[3] for name in changed if name.startswith("bert.encoder.")} == {"4"}


@pytest.mark.slow
def test_instruction_tuning_ends_with_an_adapter_that_has_the_reported_loss(tmp_path: Path) -> None:
    words = [str(instruction_example.SCRIPT), *instruction_example.prepare(tmp_path)]
    gossip = ["exchange.topology=ring", "exchange.codec=onebit"]
    variants = {"loop": [], "trainer": ["--trainer"], "gossip": gossip}
    calls = {name: ",".join([*words, *more, f"--run-dir={name}"]) for name, more in variants.items()}
    output = start([str(RELEASED / "run_examples.py"), *calls.values()], tmp_path, ranks=2)
    reported = re.findall(r"held-out loss ([0-9.]+) -> ([0-9.]+)", output)
    base = instruction_example.held_out_loss(tmp_path)
    for name, (before, after) in zip(variants, reported, strict=True):
        tuned = instruction_example.held_out_loss(tmp_path, tmp_path / name)
        assert (float(before), float(after)) == pytest.approx((base, tuned), abs=2e-4)
        assert tuned < 0.9 * base


def without_prose(file):
    """Return a file's text, or for a Python file its syntax tree without docstrings."""
    if file.suffix != ".py":
        return file.read_text()
    tree = ast.parse(file.read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node):
            del node.body[0]
    return ast.dump(tree)


RUN_ELSEWHERE = ("with_flower.py", "islands.py", "llama_parties.py")


@pytest.mark.slow
def test_the_last_releases_examples_still_run(tmp_path: Path, silent) -> None:
    """As they were, all in one job. Those that are the same today have their own tests.

    Those that need torchrun are in test_ddp_examples and test_islands, and the recipes in test_recipes.
    Flower's app does not use hpc_fl.
    """
    make_pretrained(tmp_path / "model")
    arguments = {
        "per_step_gossip.py": ["", ",allreduce"],
        "pretrained.py": [f",{tmp_path / 'model'}"],
        "language.py": [",".join(["", *instruction_example.prepare(tmp_path)])],
        "language_sites.py": [",written-sites"],
    }
    silent.append(LATE_PIXEL)
    (folder,) = RELEASED.glob("*/examples")
    calls = []
    for file in sorted(path for path in folder.rglob("*.*") if path.suffix in (".py", ".yaml")):
        today = EXAMPLES / file.relative_to(folder)
        is_unchanged = today.exists() and without_prose(today) == without_prose(file)
        if not (is_unchanged or file.parent.name in ("ddp", "recipes") or file.name in RUN_ELSEWHERE):
            calls += [f"{file}{more}" for more in arguments.get(file.name, [""])]
    output = start([str(RELEASED / "run_examples.py"), *calls], tmp_path, ranks=1)
    accuracies = dict(re.findall(r"^(\S+): .*accuracy +(0\.\d+)", output, re.MULTILINE))
    assert accuracies.keys() >= {call for call in calls if "per_step" in call}, output
    # This one starts from a tiny model with random weights, and trains only briefly.
    learned = [accuracy for call, accuracy in accuracies.items() if "language" not in call]
    assert all(float(accuracy) > 0.8 for accuracy in learned), output


@pytest.mark.slow
def test_ordinary_programs_reach_the_losses_of_the_last_release(tmp_path: Path, silent) -> None:
    """Another processor rounds differently, so the losses need not be bitwise identical."""
    silent.append("topk sends an average element only every 100 rounds")
    (recorded,) = RELEASED.glob("*/results.json")
    start([str(RELEASED / "ordinary_programs.py")], tmp_path, ranks=2)
    reached = json.loads((tmp_path / "losses.json").read_text())
    assert reached == pytest.approx(json.loads(recorded.read_text())["programs"], rel=1e-3)


@pytest.mark.slow
def test_force_field_example_learns_the_forces(tmp_path: Path) -> None:
    start([str(EXAMPLES / "force_field.py")], tmp_path, ranks=2)
    (run_dir,) = (tmp_path / "runs").iterdir()
    assert losses(run_dir)[-1] < 0.03  # The targets have a variance of 1.1.


@pytest.mark.slow
def test_molecules_example_learns_the_forces(tmp_path: Path) -> None:
    start([str(EXAMPLES / "molecules.py")], tmp_path, ranks=2)
    (run_dir,) = (tmp_path / "runs").iterdir()
    records = [json.loads(line) for line in (run_dir / "metrics.jsonl").read_text().splitlines()]
    assert (
        records[-1]["metrics"]["force_error"] < 0.35 * records[0]["initial_scores"]["metrics"]["force_error"]
    )
