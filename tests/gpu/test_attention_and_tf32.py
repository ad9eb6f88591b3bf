"""Neither fused attention nor TF32 keeps a model from vmap, or misleads a check of the model."""

from contextlib import ExitStack, closing

import pytest
import torch
from matrix_cases import make_case
from standin.tf32 import tensor_cores
from torch import nn
from torch.backends.cuda import mem_efficient_sdp_enabled

import hpc_fl
from hpc_fl.comm.threads.transport import solo
from hpc_fl.core.backends import agrees_despite_tf32, batchable_attention
from hpc_fl.data.batch import Batch
from hpc_fl.engine.session import Session
from hpc_fl.engine.trials.probe import find_call
from hpc_fl.errors import ModelError
from hpc_fl.parallel import split
from hpc_fl.training.executors.batched import step_bytes

pytestmark = pytest.mark.standin

GPU = torch.device("cuda")
BACKENDS = torch.backends
WAYS_TO_ALLOW_TF32 = {
    "default": lambda: None,
    "allow_tf32": lambda: setattr(BACKENDS.cuda.matmul, "allow_tf32", True),
    "medium": lambda: torch.set_float32_matmul_precision("medium"),
    "matmul": lambda: setattr(BACKENDS.cuda.matmul, "fp32_precision", "tf32"),
    "everywhere": lambda: setattr(BACKENDS, "fp32_precision", "tf32"),
}


@pytest.fixture
def tf32():
    with tensor_cores():
        yield
    torch.set_float32_matmul_precision("highest")
    for level in (BACKENDS, BACKENDS.cuda.matmul, BACKENDS.mkldnn.matmul):
        level.fp32_precision = "none"


def session_of(folder, module, **training):
    config = hpc_fl.make_config(make_case("backends", parties=2, training=training).settings)
    return closing(Session(config, solo(), run_dir=folder, model=module))


def attends():
    layer = nn.TransformerEncoderLayer(4, 1, 8, 0.0, batch_first=True)
    return nn.Sequential(nn.Unflatten(1, (3, 4)), layer, nn.Flatten(), nn.Linear(12, 3))


class Offset(nn.Module):
    """Computes at a large offset, where 10 bits lose most of the input."""

    def __init__(self, layer):
        super().__init__()
        self.layer = layer

    def forward(self, x):
        return self.layer(x + 30) - self.layer(torch.full_like(x, 30))


def convolves(*last):
    return nn.Sequential(nn.Unflatten(1, (1, 12)), Offset(nn.Conv1d(1, 3, 12)), nn.Flatten(), *last)


def test_fused_attention_has_no_backward_pass_outside_vmap():
    x = torch.ones(2, 2, 2, 3, 4, device=GPU, requires_grad=True)
    with pytest.raises(RuntimeError, match="LSE is not correctly aligned"):
        torch.vmap(nn.functional.scaled_dot_product_attention)(x, x, x).sum().backward()


@pytest.mark.slow
def test_vmap_trains_attention_as_the_loop_does(tmp_path):
    found = []
    for executor in ("loop", "vmap"):
        with session_of(tmp_path / executor, attends, executor=executor) as session:
            session.federation.step()
            found.append(session.federation.params.cpu())
    torch.testing.assert_close(*found)
    assert mem_efficient_sdp_enabled()


def test_dp_sgd_and_the_estimate_of_a_groups_memory_see_unfused_attention(tmp_path):
    with session_of(tmp_path, attends, executor="loop", dp={"norm": 1.0, "multiplier": 1.0}) as session:
        executor = session.context.executor
        fused = []
        session.federation.step()
        executor._model.module[1].register_forward_hook(lambda *_: fused.append(mem_efficient_sdp_enabled()))
        list(executor._private._gradients(*executor._store[0]))
        step_bytes(executor._model, session.context.work, executor._store, 4)
    assert fused == [False] * 3


def test_the_last_of_overlapping_users_restores_the_attention_backends():
    with ExitStack() as second:
        with batchable_attention(GPU):
            second.enter_context(batchable_attention(GPU))
        assert not mem_efficient_sdp_enabled()
    assert mem_efficient_sdp_enabled()


def precisions():
    """Return the settings as they are, and as a later change of the global one would leave them."""
    levels = BACKENDS.cudnn.conv, BACKENDS.cudnn.rnn, BACKENDS.cuda.matmul, BACKENDS.mkldnn.matmul
    found = [BACKENDS.cudnn.enabled, *(level.fp32_precision for level in levels)]
    with BACKENDS.flags("ieee"):
        found += [level.fp32_precision for level in levels]
    try:
        return *found, torch.get_float32_matmul_precision()
    except RuntimeError:  # The newer interface was used.
        return found


@pytest.mark.usefixtures("tf32")
@pytest.mark.parametrize("way", WAYS_TO_ALLOW_TF32)
def test_a_failed_comparison_is_repeated_without_tf32_and_keeps_the_settings(way):
    WAYS_TO_ALLOW_TF32[way]()
    x = torch.full((2, 1, 1), 1 + 2**-12, device=GPU)
    before = precisions()
    exact = []

    def compare():
        exact.append(bool(torch.conv1d(x, x).min() > 1 and (x[:, 0] @ x[0]).min() > 1))
        return exact[-1] and BACKENDS.cudnn.allow_tf32 and not BACKENDS.cuda.matmul.allow_tf32

    assert agrees_despite_tf32(GPU, compare)
    assert exact == [False, True]
    assert precisions() == before


@pytest.mark.usefixtures("tf32")
@pytest.mark.parametrize(
    ("way", "module"), [("default", convolves), ("matmul", lambda: Offset(nn.Linear(12, 3)))]
)
def test_vmap_accepts_a_model_under_tf32(way, module, tmp_path):
    WAYS_TO_ALLOW_TF32[way]()
    with session_of(tmp_path, module, executor="vmap") as session:
        assert session.context.executor.name == "vmap"


@pytest.mark.usefixtures("tf32")
def test_vmap_refuses_a_model_that_mixes_samples_under_tf32(tmp_path):
    with pytest.raises(ModelError, match="depends on the others of its batch"):
        session_of(tmp_path, lambda: convolves(nn.Softmax(0)), executor="vmap")
    assert BACKENDS.cudnn.enabled


@pytest.mark.usefixtures("tf32")
def test_a_models_own_loss_counts_as_a_mean_under_tf32():
    class Scores(nn.Sequential):
        def forward(self, x, labels):
            return nn.functional.cross_entropy(logits := self[0](x), labels), logits

    torch.manual_seed(0)
    batch = Batch(torch.randn(2, 12), torch.arange(2), 2).to(GPU)
    assert find_call(Scores(convolves()).to(GPU), batch).additive


@pytest.mark.usefixtures("tf32")
def test_micro_batches_count_as_independent_under_tf32():
    torch.manual_seed(0)
    module = convolves(nn.Linear(3, 3, bias=False)).to(GPU)
    x = torch.randn(2, 12, device=GPU) / 10
    model = split(module, x, devices=["cuda:0"] * 2, balance="layers", microbatches=2)
    assert model.plan.options.microbatches == 2
