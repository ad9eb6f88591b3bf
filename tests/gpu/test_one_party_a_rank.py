"""With one party on a rank: the bytes a parameter on the GPU, and those copied to and from the host."""

import gc
import threading

import pytest
import standin
import torch
from laws.training_laws import QUIET
from standin import mpi
from torch import nn

import hpc_fl
from hpc_fl.collectives.sparse.quantised import QuantisedSum
from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.compression import QTopK
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.engine.advice.memory import MemoryPlan
from hpc_fl.engine.plan.models import devices, lean
from hpc_fl.parallel import capacity
from hpc_fl.training.executors.loop import LocalStepper

pytestmark = [pytest.mark.standin, pytest.mark.gpus(2)]

WIDTH = 80
ADAMW = {"name": "AdamW", "lr": 1e-3}
ONEBIT = {"codec": "onebit"}
FOURBIT = {"codec": "fourbit"}
NO_FEEDBACK = FOURBIT | {"error_feedback": False}
TWO_LEVELS = ONEBIT | {"levels": 2}
DILOCO = {"strategy": "diloco", "optimizer": ADAMW, "exchange": ONEBIT}
STAGES = {"stages": 2, "microbatches": 2, "balance": "parameters"}
SETTINGS = {
    "dense": ({"exchange": {"dense": {"algorithm": "ring"}}}, 12),
    "fourbit": ({"exchange": FOURBIT}, 16),
    "fourbit-no-feedback": ({"exchange": NO_FEEDBACK}, 12),
    "diloco-fourbit": (DILOCO | {"exchange": FOURBIT}, 28),
    "diloco-fourbit-no-feedback": (DILOCO | {"exchange": NO_FEEDBACK}, 24),
    "fourbit-no-feedback-direct": ({"exchange": NO_FEEDBACK}, 12),
    "fourbit-no-feedback-levels2": ({"exchange": NO_FEEDBACK | {"levels": 2}}, 12),
    "onebit": ({"exchange": ONEBIT}, 16),
    "diloco": (DILOCO, 28),
    "diloco-unfused": (DILOCO | {"optimizer": ADAMW | {"fused": False}}, 32),
    "diloco-levels2": (DILOCO | {"exchange": TWO_LEVELS}, 28),
    "diloco-levels2-direct": (DILOCO | {"exchange": TWO_LEVELS}, 29),
    "qtopk": ({"exchange": {"codec": "qtopk"}}, 16),
    "ring": ({"exchange": {"topology": "ring"}}, None),
    "ring-onebit": ({"exchange": ONEBIT | {"topology": "ring"}}, 44),
    "stages2-onebit": ({"exchange": ONEBIT, "parallel": STAGES}, None),
}
"""The settings, and the bytes a parameter that the manual gives them."""
FIXED_SIZES = (
    "exchange.oscillation._CHUNK",
    "training.evaluation.evaluate._MIN_CHUNK",
    "collectives.node_slices.AT_ONCE",
)
"""Temporaries that do not grow with the model, and are scaled down with it."""


def network(width=WIDTH):
    hidden = [one for _ in range(8) for one in (nn.Linear(width, width), nn.LayerNorm(width))]
    return nn.Sequential(nn.Linear(8, width), *hidden, nn.Linear(width, 2))


def configured(parties, optimizer="SGD", width=WIDTH, **keys):
    data = {"name": "synthetic", "samples": 2 * parties, "test_samples": parties, "shape": [8], "classes": 2}
    return hpc_fl.make_config({
        "rounds": 2, "parties": parties, "partition": "shuffle", "data": data, "telemetry": QUIET,
        "model": {"name": f"{__name__}:network", "args": {"width": width}},
        "training": {"steps": 2, "batch_size": 2, "executor": "loop", "optimizer": optimizer},
    } | keys)  # fmt: skip


class Logs(hpc_fl.Callback):
    def after_round(self, round_, cohort, result):
        self.loss = result.loss


@pytest.mark.slow
@pytest.mark.every_case
@pytest.mark.parametrize("name", SETTINGS)
def test_the_peak_is_that_of_the_manual_and_within_a_tenth_of_the_plan(name, tmp_path, monkeypatch):
    (keys, expected), hosts = SETTINGS[name], "aabb" if "levels2" in name else "aa"
    config = configured(len(hosts), **keys)
    plan = MemoryPlan(config, len(hosts))
    planned = sum(one.total for one in plan.peaks)
    gpus = [one.device for one in plan.peaks]
    for constant in FIXED_SIZES:
        monkeypatch.setattr(f"hpc_fl.{constant}", 2042)
    own = threading.local()
    pick = devices.pick_device
    step = LocalStepper.step
    if plan.is_split:  # Both ranks use both GPUs, and must reach their peaks together.
        together = threading.Barrier(2, timeout=300)
        monkeypatch.setattr(LocalStepper, "step", lambda *given: (together.wait(), step(*given)))
    else:  # Only rank 0 uses the measured GPU.
        other = "cuda:1" if "direct" in name else "cpu"
        monkeypatch.setattr(
            devices, "pick_device", lambda *asked: pick(other, 0) if own.rank else pick(*asked)
        )

    def rank(transport):
        own.rank = transport.rank
        hpc_fl.train(config, transport=transport, run_dir=tmp_path, callbacks=[Logs()])

    gc.collect()
    before = sum(map(torch.cuda.memory_allocated, gpus))
    for gpu in gpus:
        torch.cuda.reset_peak_memory_stats(gpu)
    mpi.run_ranks(hosts, rank) if "direct" in name else run_ranks(len(hosts), rank, 300, hosts=hosts)
    peak = (sum(map(torch.cuda.max_memory_allocated, gpus)) - before) / (2 if plan.is_split else 1)
    assert planned == pytest.approx(peak, rel=0.1)
    if expected is not None:
        # The sums of a rank's shard shrink with the ranks. One more byte covers activations and payloads.
        has_residual = keys["exchange"].get("codec") in ("onebit", "fourbit") and "no-feedback" not in name
        shard = 8 / len(hosts) if has_residual else 0
        assert peak / plan.elements < expected + shard + 1


def copied(folder, hosts, **keys):
    """Return the bytes a parameter that rank 0 moves between GPU and host in the second round."""
    config = configured(len(hosts), width=48, evaluate={"codec_noise": False}, **keys)

    def rank(transport):
        class Counts(hpc_fl.Callback):
            def before_round(self, round_):
                activity.clear()

            def after_round(self, round_, cohort, result):
                self.nbytes = activity.d2h.nbytes + activity.h2d.nbytes

        with standin.record(this_thread=True) as activity:
            result = hpc_fl.train(config, transport=transport, run_dir=folder, callbacks=[counts := Counts()])
        return counts.nbytes / sum(one.numel() for one in result.model.parameters())

    return run_ranks(len(hosts), rank, 300, hosts=hosts)[0]


def test_two_levels_through_the_host_copy_twelve_bytes_and_say_what_they_want(tmp_path, caplog):
    assert copied(tmp_path, "aabb", exchange=TWO_LEVELS) == pytest.approx(12, abs=0.1)
    assert caplog.text.count("Two levels on GPUs want NCCL") == 1


def test_unequal_nodes_have_one_level_and_get_no_advice_about_two(tmp_path, caplog):
    assert copied(tmp_path, "aab", exchange=TWO_LEVELS) < 2
    assert "Two levels on GPUs want NCCL" not in caplog.text


def test_qtopk_uploads_only_the_payloads(tmp_path):
    assert 0 < copied(tmp_path, "aa", exchange={"codec": "qtopk"}) < 3 * 0.08


def test_the_rollback_downloads_adams_state_once_and_the_plan_counts_it_on_the_host(tmp_path):
    assert copied(tmp_path, "a", strategy="diloco", optimizer=ADAMW) == pytest.approx(8, abs=0.1)
    assert MemoryPlan(configured(1, strategy="diloco", optimizer=ADAMW)).buffers.on_host() == 2


@pytest.mark.parametrize("parallel", [{}, {"stages": 2, "trace": True}])
def test_the_rollback_copies_of_all_ranks_must_fit_the_host(parallel, tmp_path, monkeypatch, capsys):
    config = configured(2, width=48, strategy="diloco", optimizer=ADAMW, parallel=parallel)
    copy_bytes = 8 * sum(parameter.numel() for parameter in network(48).parameters())
    monkeypatch.setattr(capacity, "_PROC", tmp_path)

    def run(copies):
        (tmp_path / "meminfo").write_text(f"MemAvailable: {int(copies * copy_bytes)}")
        run_dir = tmp_path / str(copies)
        return run_ranks(2, lambda transport: hpc_fl.train(config, transport=transport, run_dir=run_dir), 120)

    run(2.1)
    with pytest.raises(SystemExit):
        run(1.9)
    assert "on the host of rank 0 (shared by 2 ranks)" in capsys.readouterr().err


def test_the_waits_of_a_qtopk_exchange_do_not_grow_with_the_ranks():
    def waits(transport):
        collective = QuantisedSum(transport, Ledger(), QTopK(), feedback=True)
        x = torch.randn(9000, generator=torch.Generator().manual_seed(transport.rank))
        on_gpu = x.cuda()
        collective.allreduce(on_gpu.clone())
        with standin.record(this_thread=True) as activity:
            QuantisedSum(transport, Ledger(), QTopK(), feedback=True).allreduce(on_gpu)
        QuantisedSum(transport, Ledger(), QTopK(), feedback=True).allreduce(x)
        assert torch.equal(on_gpu.cpu(), x)
        return len(activity.syncs)

    assert run_ranks(5, waits, 120)[0] == run_ranks(2, waits, 120)[0]


@pytest.mark.parametrize("keys", [DILOCO, DILOCO | {"parallel": {"shards": 2}}], ids=["whole", "shards"])
def test_an_excluded_party_gets_its_optimiser_back_from_the_host(keys, tmp_path, monkeypatch):
    def rank(transport, name):
        class Fails(hpc_fl.Callback):
            factor = 1.0
            excluded = ()

            def before_round(self, round_):
                self.factor = torch.nan if (transport.rank, round_) == (0, 1) else 1.0

            def after_round(self, round_, cohort, result):
                self.excluded += result.left_out

        def model():
            module = nn.Sequential(nn.Linear(8, 60), nn.Tanh(), nn.Linear(60, 2))
            module[1].register_forward_hook(
                lambda layer, _, out: out * fails.factor if layer.training else out
            )
            return module

        given = {"model": model, "callbacks": [fails := Fails()], "run_dir": tmp_path / name}
        result = hpc_fl.train(configured(2, rounds=3, **keys), transport=transport, **given)
        assert fails.excluded == (0,)
        return [one.tolist() for one in result.model.parameters()]

    found = run_ranks(2, lambda one: rank(one, "lean"), 300)
    monkeypatch.setattr(lean, "is_alone_on_gpu", lambda *_: False)
    assert found == run_ranks(2, lambda one: rank(one, "usual"), 300)


@pytest.mark.slow
def test_without_cupy_rotated_signs_cost_little_more_than_plain_ones(tmp_path_factory):
    def cost(codec):
        """Return a rank's operations in a round that measures no noise, and the peak of its GPU."""
        config = configured(2, rounds=3, exchange={"codec": codec})
        folder = tmp_path_factory.mktemp("run")

        def rank(transport):
            operations = []

            class Counts(hpc_fl.Callback):
                def before_round(self, round_):
                    self.earlier = len(activity.operations)

                def after_round(self, round_, cohort, result):
                    operations.append(len(activity.operations) - self.earlier)

            with standin.record(this_thread=True) as activity:
                hpc_fl.train(config, transport=transport, run_dir=folder, callbacks=[Counts()])
            return min(operations[1:])

        gc.collect()
        before = torch.cuda.memory_allocated(0)
        torch.cuda.reset_peak_memory_stats(0)
        with standin.without_cupy():
            operations = max(run_ranks(2, rank, 300, hosts="aa"))
        return operations, torch.cuda.max_memory_allocated(0) - before

    dense, _ = cost("identity")
    (plain, plain_peak), (rotated, rotated_peak) = cost({"name": "onebit", "block": 64}), cost("onebit")
    print(
        plain - dense,
        rotated - dense,
        plain_peak,
        rotated_peak,
        sum(p.numel() for p in network().parameters()),
    )
    assert rotated - dense <= 2 * (plain - dense)
    assert rotated_peak <= plain_peak
