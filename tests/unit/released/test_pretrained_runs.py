"""Released runs of transformers' and PEFT's models resume, and their folders load the trained model."""

import runpy
import shutil

import pytest
import torch
from support.released_runs import RELEASED

from hpc_fl.comm.threads.transport import solo

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

pytestmark = pytest.mark.slow

LOSSES = {"vit": 0.8326670527458191, "lora": 0.6632400155067444}
"""What the release reached after resuming to round 4."""


@pytest.mark.parametrize("name", LOSSES)
def test_a_stored_run_resumes_into_a_folder_that_loads_its_model(name, tmp_path, released_run):
    program = runpy.run_path(RELEASED / "852a45d3" / "pretrained.py")
    if not any(".q_proj." in key for key in program["vit"]().state_dict()):
        pytest.skip("this version of transformers gives the ViT's layers other names than the run has")
    folder = shutil.copytree(released_run(f"852a45d3/pretrained/{name}"), tmp_path / "run")
    result = program["train"](name, folder, rounds=4, resume=True, transport=solo())
    assert result.loss == pytest.approx(LOSSES[name], abs=1e-4)

    if name == "vit":
        loaded = transformers.ViTForImageClassification.from_pretrained(folder)
    else:
        loaded = peft.PeftModel.from_pretrained(program["vit"](), folder / "adapter")
    images = torch.randn(4, 1, 4, 4)
    torch.testing.assert_close(loaded.eval()(images).logits, result.model.eval()(images).logits)
