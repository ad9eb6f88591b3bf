"""The DDP tutorial, the examples and the integrations under torchrun. One job runs them all."""

import json
import re
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.jobs import ROOT, run, torchrun
from support.silence import only_expected_warnings

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forked")]
OFFLINE = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("ddp")
    with only_expected_warnings(folder) as expected:
        expected.append("residuals add 3.0 model sizes")  # Lightning's example keeps all, to resume exactly.
        code, output = torchrun(2, Path(__file__).with_name("ddp_examples_job.py"), folder=folder, **OFFLINE)
        assert code == 0, output
    return folder


@pytest.fixture(scope="module")
def results(folder):
    return json.loads((folder / "results.json").read_text())


def byte_counts(printed):
    return tuple(map(int, re.search(r"sent (\d+) of (\d+) bytes", printed).groups()))


def test_the_tutorial_compresses_learns_and_resumes_exactly(results):
    dense, default, fiftieth, halfway, resumed = results["tutorial"]
    for printed, share in ((dense, 1.0), (default, 0.145), (fiftieth, 0.025)):
        sent, uncompressed = byte_counts(printed)
        assert share / 3 < sent / uncompressed <= share
        assert float(re.search(r"accuracy (\S+),", printed)[1]) > 0.85
    assert resumed.partition("sent")[0] == default.partition("sent")[0] != halfway.partition("sent")[0]
    assert byte_counts(resumed)[1] == byte_counts(default)[1] / 2


def test_the_tutorial_quotes_its_script():
    page = (ROOT / "docs" / "scripts" / "ddp.md").read_text().partition("## FSDP2 and HSDP")[0]
    script = (ROOT / "docs" / "examples" / "ddp" / "train.py").read_text()
    blocks = re.findall(r"^```python\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    assert blocks
    assert all(line.strip() in script for block in blocks for line in block.splitlines())


def test_released_ddp_examples_still_run(results):
    assert results["released"]
    for printed in results["released"].values():
        sent, uncompressed = byte_counts(printed)
        assert 0 < sent < 0.15 * uncompressed


def test_compiled_modules_train_like_uncompiled_ones_and_have_the_same_state(results):
    plain, *compiled = results["compiled"]
    assert compiled == [plain, plain]


WEIGHTS = {
    "transformers": lambda run: load_file(run / "checkpoint-20" / "model.safetensors"),
    "lightning": lambda run: torch.load(run / "epoch=1.ckpt")["state_dict"],
    "accelerate": lambda run: load_file(run / "epoch-1" / "model.safetensors"),
}
"""Each loads the last weights from an example's output folder."""


@pytest.mark.parametrize("framework", WEIGHTS)
def test_a_framework_compresses_and_needs_the_residuals_to_resume_exactly(framework, folder, results):
    (sent, uncompressed), after_resume = map(byte_counts, results[framework])
    assert 0 < sent < 0.15 * uncompressed
    assert after_resume == (pytest.approx(sent, abs=64), uncompressed)
    runs = (folder / f"with_{framework}" / name for name in ("whole", "resumed", "forgetful"))
    whole, resumed, forgetful = map(WEIGHTS[framework], runs)
    torch.testing.assert_close(resumed, whole, atol=0, rtol=0)
    assert not all(torch.equal(forgetful[name], tensor) for name, tensor in whole.items())


@pytest.mark.parametrize("framework", ["transformers", "lightning"])
def test_a_checkpoint_of_the_released_example_class_resumes_exactly(framework, folder):
    runs = (folder / "0d6498c9" / f"with_{framework}", folder / f"with_{framework}" / "from_released")
    whole, resumed = map(WEIGHTS[framework], runs)
    torch.testing.assert_close(resumed, whole, atol=0, rtol=0)


def cases_in(*names):
    files = (Path(__file__).with_name("frameworks") / f"{name}_cases.py" for name in names)
    return [name for file in files for name in re.findall(r"^def (case_\w+)", file.read_text(), re.MULTILINE)]


def test_the_integrations_pass_their_cases_under_ddp(results):
    assert results["cases"] == cases_in("trainer", "lightning", "accelerate")


def test_the_integrations_pass_their_cases_under_hsdp_and_on_other_numbers_of_ranks(tmp_path):
    job = Path(__file__).with_name("frameworks_job.py")
    code, output = run([sys.executable, job], tmp_path, GLOO_SOCKET_IFNAME="lo", **OFFLINE)
    assert code == 0, output
    assert json.loads((tmp_path / "results.json").read_text()) == cases_in("hsdp", "single", "resized")


def test_the_page_of_the_frameworks_quotes_their_examples():
    page = (ROOT / "docs" / "scripts" / "frameworks.md").read_text()
    blocks = re.findall(r"^```python\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    for block, framework in zip(blocks[:3], WEIGHTS, strict=True):
        script = (ROOT / "docs" / "examples" / "ddp" / f"with_{framework}.py").read_text()
        assert f"from hpc_fl.integrations.{framework} import" in block
        assert all(line in script for line in block.splitlines() if "..." not in line)
