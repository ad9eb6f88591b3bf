"""Dense allreduces of device buffers: results, bytes copied, and the overlap of copies with sending."""

from contextlib import closing
from functools import partial

import pytest
import standin
import torch

from hpc_fl.collectives import reduction
from hpc_fl.collectives.dense import chunked
from hpc_fl.collectives.dense.auto import ALGORITHMS, AutoDense
from hpc_fl.collectives.dense.halves import Halves
from hpc_fl.collectives.dense.ring import Ring
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.compression import BF16, FP16, Identity, RandomK
from hpc_fl.core.multidevice import DeviceLayout
from hpc_fl.core.telemetry import Ledger
from hpc_fl.errors import TransportError

pytestmark = pytest.mark.filterwarnings("error::hpc_fl.core.multidevice.HostFallbackWarning")

CHUNK, CHUNKS = 256, 8
N = CHUNK * CHUNKS - 5
COLLECTIVES = (
    ALGORITHMS | {"auto": AutoDense} | {kind: partial(Halves, kind=kind) for kind in ("fp16", "bf16")}
)


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch):
    monkeypatch.setattr(chunked, "CHUNK_PER_RANK", CHUNK // 4)


def integers(rank, n=N):
    """Return values whose sums are exact in any order, even in bf16."""
    return torch.randint(-20, 20, (n,), generator=torch.Generator().manual_seed(rank)).float()


def placed(x, rank):
    """Give each of four ranks another placement."""
    n = len(x)
    if rank < 2 or not n:
        return x.to("cuda:1" if rank else "cpu")
    return DeviceLayout.of(
        [(n // rank, "cuda:0" if rank == 2 else "cpu"), (n - n // rank, "cuda:1")]
    ).distribute(x)


@pytest.mark.gpus(2)
@pytest.mark.parametrize("name", COLLECTIVES)
def test_ranks_with_different_placements_get_the_exact_sum(name):
    def work(transport):
        collective = COLLECTIVES[name](transport, Ledger())
        for n in (0, 1, CHUNK, CHUNK + 1, N):
            for allreduce in (collective.allreduce, lambda x: collective.start(x).wait()):
                x = placed(integers(transport.rank, n), transport.rank)
                allreduce(x)
                assert torch.equal(x.cpu(), sum(integers(rank, n) for rank in range(4)))

    run_ranks(4, work)


@pytest.mark.gpus(2)
@pytest.mark.parametrize(
    ("codec", "tolerance"),
    [(Identity(), 1e-6), (FP16(), 4e-3), (BF16(), 3e-2), (RandomK(ratio=0.3), 1e-6)],
    ids=str,
)
def test_weighted_means_match_the_cpu_and_are_identical_on_all_ranks(codec, tolerance):
    def work(transport, place):
        with closing(reduction(transport, codec)) as reducer:
            for excluded in (2, 0):
                x = integers(transport.rank) / (0 if transport.rank == excluded else 21)
                x = place(x, transport.rank)
                assert reducer.allreduce(x, weight=transport.rank + 1).left_out == (excluded,)
        return x.cpu()

    expected = run_ranks(4, partial(work, place=lambda x, _: x))[0]
    found = run_ranks(4, partial(work, place=placed))
    assert all(torch.equal(x, found[0]) for x in found)
    torch.testing.assert_close(found[0], expected, rtol=0, atol=tolerance)


@pytest.mark.standin
@pytest.mark.parametrize("devices", [("cuda:0", "cuda:0"), ("cuda:0", "cuda:1")], ids=["plain", "split"])
@pytest.mark.parametrize(("codec", "itemsize"), [(Identity(), 4), (FP16(), 2), (BF16(), 2)], ids=str)
def test_each_element_is_copied_once_each_way_in_pinned_chunks_without_cupy(codec, itemsize, devices):
    layout = DeviceLayout.of(zip((1001, N - 1001), devices, strict=True))
    buffers = [layout.distribute(integers(rank)) for rank in range(4)]

    def work(transport):
        with closing(reduction(transport, codec)) as reducer, standin.record(this_thread=True) as activity:
            reducer.allreduce(buffers[transport.rank])
        for copies in (activity.d2h, activity.h2d):
            assert copies.nbytes == itemsize * N
            assert len(copies.where(pinned=True, blocking=False)) == CHUNKS + len(layout.devices) - 1
        assert activity.p2p.nbytes <= 8

    with standin.without_cupy(), standin.capacity(2 * N):  # The four ranks together get half of one buffer.
        run_ranks(4, work)


@pytest.mark.standin
@pytest.mark.parametrize("name", ALGORITHMS)
def test_copies_are_in_flight_while_a_chunk_is_sent(name):
    def work(transport):
        ledger = Ledger()
        progress = []
        pinned = []
        collective = ALGORITHMS[name](transport, ledger)
        x = integers(0).to("cpu" if transport.rank else "cuda")
        collective.allreduce(x)
        owner, method = (transport, "allreduce") if name == "dense" else (collective, "_sum")
        send = getattr(owner, method)
        before = standin.pinned_bytes()

        def observed(chunk):
            progress.append((len(activity.d2h), len(activity.syncs), len(activity.h2d)))
            pinned.append(standin.pinned_bytes() - before)
            send(chunk)

        setattr(owner, method, observed)
        with standin.record(this_thread=True) as activity:
            collective.allreduce(x)
        return progress, max(pinned)

    progress, pinned = run_ranks(2, work)[0]
    # While chunk i is sent, download i + 1 and upload i - 1 have started, and the host waited for neither.
    assert progress == [(min(i + 2, CHUNKS), i + 1, i) for i in range(CHUNKS)]
    assert pinned <= 4 * 4 * CHUNK


def test_cpu_jobs_keep_their_order_of_additions(monkeypatch):
    def work(transport):
        x = integers(transport.rank) / 7
        Ring(transport, Ledger()).allreduce(x)
        return x

    longer_than_a_chunk = run_ranks(3, work)[0]
    monkeypatch.undo()
    assert torch.equal(longer_than_a_chunk, run_ranks(3, work)[0])


def test_fp16_saturates_on_the_device():
    def work(transport):
        x = torch.tensor([1e6, 1e6 * (-1) ** transport.rank], device="cuda")
        Halves(transport, Ledger(), "fp16").allreduce(x)
        return x.tolist()

    assert run_ranks(2, work) == [[65504, 0]] * 2


def test_start_rejects_a_device_tensor_of_another_dtype_at_once():
    with pytest.raises(TransportError, match="adds float32"):
        Ring(solo(), Ledger()).start(torch.ones(3, device="cuda").double())
