"""The recipe for QLoRA under SFTTrainer trains a model that is split over two GPUs."""

import re

import pytest
from support import jobs, recipes

pytestmark = [pytest.mark.slow, pytest.mark.gpus(2), pytest.mark.standin, pytest.mark.not_in_ci]

PORTABLE_KERNELS = """
import sys, types
sys.modules["bitsandbytes.backends.cuda.ops"] = types.ModuleType("ops")
sys.modules["triton"] = None
"""
"""The stand-in cannot run the GPU kernels of bitsandbytes and trl, which then use torch's operators."""


@pytest.mark.usefixtures("mpi")
def test_the_adapter_of_a_split_run_generates_the_tuned_answer(tmp_path, real_libraries, silent):
    silent.append("could not be built layer by layer")  # as with every quantising loader
    # bitsandbytes would spend minutes on compiling those operators.
    variables = real_libraries("trl", "bitsandbytes") | {"TORCHDYNAMO_DISABLE": "1"}
    recipes.write_samples(tmp_path / "samples", 8)
    recipes.save_llama(tmp_path / "llama", tmp_path / "samples")
    call = ["samples/chats", "--model=llama", "--run-dir=sft", "--set", "parallel.stages=2", "rounds=2"]
    call += ["training.epochs=5", "training.optimizer.lr=0.01", "telemetry.report=false"]
    program = recipes.python_arguments(PORTABLE_KERNELS, recipes.RECIPES / "chat.py", *call)
    code, output = jobs.mpirun(2, *program, folder=tmp_path, **variables)
    assert code == 0, output
    assert re.search("cuda:0.*cuda:1", output), output

    base_answer, tuned_answer = recipes.read_results(tmp_path, ["sft"], PORTABLE_KERNELS, variables)["sft"]
    assert "TICKET" not in base_answer
    assert tuned_answer.startswith("TICKET")
