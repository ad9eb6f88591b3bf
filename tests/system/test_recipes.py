"""The recipes of docs/examples/recipes on two ranks, with tiny models and the real libraries."""

import json
import re
import sys
from types import SimpleNamespace

import pytest
import torch
import yaml
from support import jobs, recipes
from support.real_libraries import IMPORT_TORCHVISION
from support.silence import only_expected_warnings

from hpc_fl import make_config
from hpc_fl.checkpoint.model_file import find_checkpoint, read_model

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("mpi")]

SAVE_RESNET = """
import timm
torch.manual_seed(0)
model = timm.create_model("test_resnet", pretrained_cfg_overlay={"input_size": (3, 32, 32)})
timm.models.save_for_hf(model, "resnet", safe_serialization=True)
"""
STOP_AT_FIRST_SCORE = """
import os, signal, hpc_fl
from functools import partial

class Stop(hpc_fl.Callback):
    def after_evaluation(self, scores):
        signal.raise_signal(signal.SIGUSR1)

hpc_fl.train = partial(hpc_fl.train, callbacks=[Stop()])
"""
# A model with random weights needs more steps and a higher rate than a pretrained one.
FAST = "--set rounds=2 training.epochs=8 training.optimizer.lr=0.01 telemetry.report=false"
CALLS = {
    "images": f"images.py samples/images --model=local-dir:resnet {FAST} rounds=4 training.epochs=4"
    " training.optimizer.lr=0.003",
    "text_classes": f"text_classes.py samples/tickets.csv --model=bert {FAST}",
    "token_classes": f"token_classes.py samples/entities --model=bert {FAST}",
    "generation": f"generation.py samples/records --model=t5 {FAST} training.epochs=30",
    "sft": f"chat.py samples/chats --model=llama {FAST} training.epochs=4",
    "dpo": f"chat.py samples/preferences --dpo --model=llama {FAST} training.epochs=1",
}
SHORT = "rounds=2 telemetry.report=false"
YAML_CALLS = {
    "images": "images.yaml model.args.pretrained=local-dir:resnet",
    "text_classes": "text_classes.yaml model.args.pretrained=bert",
    "token_classes": "token_classes.yaml model.args.pretrained=bert",
    "generation": "generation.yaml model.args.pretrained=t5",
    "sft": "chat.yaml model.args.pretrained=llama",
    "dpo": "chat.yaml model.args.pretrained=llama data.args.path=samples/preferences data.args.dpo=true",
}
COMMAND_LINE = """
import runpy
try:
    runpy.run_module("hpc_fl", run_name="__main__")
except SystemExit as end:
    assert not end.code
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("recipes")
    samples = folder / "samples"
    recipes.write_samples(samples, 12)
    recipes.save_bert(folder / "bert", samples)
    recipes.save_t5(folder / "t5", samples)
    recipes.save_llama(folder / "llama", samples)
    return folder


@pytest.fixture(scope="module")
def runs(folder, real_libraries):
    """Run all recipes in one job, because the imports take longer than the training."""
    variables = real_libraries("trl", "bitsandbytes", "timm", "torchvision")
    variables["HF_HOME"] = str(folder / "cache")
    code, output = jobs.run([sys.executable, "-c", IMPORT_TORCHVISION + SAVE_RESNET], folder, **variables)
    assert code == 0, output

    calls = [f"{recipes.RECIPES}/{call.replace(' ', ',')},--run-dir={name}" for name, call in CALLS.items()]
    (folder / "command.py").write_text(COMMAND_LINE)
    for name, call in CALLS.items():
        script = f"{recipes.RECIPES}/{call.partition(' --set')[0]} --set {SHORT} --run-dir=script-{name}"
        command = f"command.py train {recipes.RECIPES}/{YAML_CALLS[name]} {SHORT} --run-dir=yaml-{name}"
        calls += [script.replace(" ", ","), command.replace(" ", ",")]
    runner = jobs.ROOT / "tests" / "released" / "run_examples.py"
    with only_expected_warnings(folder):
        program = recipes.python_arguments(IMPORT_TORCHVISION, runner, *calls)
        code, output = jobs.mpirun(2, *program, folder=folder, seconds=600, **variables)
        assert code == 0, output

    losses = re.findall(r"test loss ([0-9.]+) -> ([0-9.]+)", output)[: len(CALLS)]
    loaded = recipes.read_results(folder, CALLS, IMPORT_TORCHVISION, variables)
    runs = {}
    for name, (before, after) in zip(CALLS, losses, strict=True):
        last_record = json.loads((folder / name / "metrics.jsonl").read_text().splitlines()[-1])
        runs[name] = SimpleNamespace(
            loss_before=float(before), loss=float(after), record=last_record, loaded=loaded[name]
        )
    return runs


def test_every_recipe_lowers_its_test_loss_with_four_bits(runs, folder):
    for name, run in runs.items():
        assert run.loss < 0.8 * run.loss_before, name
        codec = yaml.safe_load((folder / name / "config.yaml").read_text())["exchange"]["codec"]
        assert make_config({"exchange": {"codec": codec}}) == make_config({"exchange": {"codec": "fourbit"}})


@pytest.mark.usefixtures("runs")
def test_the_last_releases_recipes_still_run_and_train_the_same_models(runs, folder, real_libraries):
    variables = real_libraries("trl", "bitsandbytes", "timm", "torchvision") | {
        "HF_HOME": str(folder / "cache")
    }
    (released,) = (jobs.ROOT / "tests" / "released").glob("*/examples/recipes")
    calls = [
        f"{released}/{call.partition(' --set')[0]} --set {SHORT} --run-dir=released-{name}".replace(" ", ",")
        for name, call in CALLS.items()
    ]
    program = recipes.python_arguments(IMPORT_TORCHVISION, released.parents[2] / "run_examples.py", *calls)
    with only_expected_warnings(folder):
        code, output = jobs.mpirun(2, *program, folder=folder, seconds=600, **variables)
    assert code == 0, output
    for name in runs:
        before = read_weights(folder / f"released-{name}")
        torch.testing.assert_close(before, read_weights(folder / f"script-{name}"), rtol=0, atol=0)


def test_every_yaml_file_trains_and_scores_the_model_of_its_script(folder):
    for name in CALLS:
        of_script = folder / f"script-{name}"
        of_yaml = folder / f"yaml-{name}"
        torch.testing.assert_close(read_weights(of_yaml), read_weights(of_script), rtol=0, atol=0)
        assert read_scores(of_yaml) == read_scores(of_script), name


def read_weights(run):
    return read_model(find_checkpoint(run))


def read_scores(run):
    records = map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
    return [(record["loss"], record.get("metrics"), record.get("by_party")) for record in records]


def test_timm_loads_a_model_with_the_reported_loss(runs):
    assert runs["images"].loaded == pytest.approx(runs["images"].loss, abs=2e-4)


def test_a_pipeline_names_the_classes_of_texts(runs):
    assert runs["text_classes"].loaded > 0.6  # There are three classes.


def test_a_pipeline_names_the_tags_of_words(runs, folder):
    first_row = json.loads((folder / "samples/entities/test.jsonl").read_text().splitlines()[0])
    assert runs["token_classes"].loaded == first_row["tags"]


def test_the_loaded_model_generates_the_reported_share_of_the_targets(runs):
    run = runs["generation"]
    assert run.loaded == pytest.approx(run.record["metrics"]["exact_match"])
    assert run.loaded > 0.3


def test_the_adapter_of_sft_generates_the_tuned_answer(runs):
    base_answer, tuned_answer = runs["sft"].loaded
    assert "TICKET" not in base_answer
    assert tuned_answer.startswith("TICKET")


def test_the_loss_of_dpo_has_the_base_model_as_its_reference(runs):
    base_margins, tuned_margins = torch.tensor(runs["dpo"].loaded)
    beta = 0.1  # DPOTrainer's default
    loss = -torch.nn.functional.logsigmoid(beta * (tuned_margins - base_margins)).mean()
    assert loss.item() == pytest.approx(runs["dpo"].loss, abs=0.02)


@pytest.mark.usefixtures("forked")
def test_a_stopped_recipe_exits_with_75_and_resumes(folder, tmp_path):
    program = [
        recipes.RECIPES / "token_classes.py",
        "samples/entities",
        "--model=bert",
        "--run-dir",
        tmp_path,
    ]
    program += ["--set", "rounds=2", "telemetry.report=false"]
    code, output = jobs.mpirun(2, *recipes.python_arguments(STOP_AT_FIRST_SCORE, *program), folder=folder)
    assert code == 75, output
    assert "test loss" not in output

    code, output = jobs.mpirun(2, *program, "--resume", folder=folder)
    assert code == 0, output
    assert "round 1/2" not in output
    assert "round 2/2" in output
