"""Pairwise averaging on thread ranks: its properties, crossing requests and failures."""

import threading
from collections.abc import Callable

import numpy as np
import pytest
import torch
from laws import pairwise_laws

from hpc_fl.comm.threads.transport import InProcessTransport, run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import TransportError
from hpc_fl.gossip import PairwiseAverager
from hpc_fl.gossip.pairwise_service import DONE, HEADER, VALUES, AveragingService

SIZES_OF_WORLDS = [1, 2, 3]  # 2 to 8: under mpirun, tests/system/test_mpirun.py


@pytest.mark.parametrize("size", SIZES_OF_WORLDS)
@pytest.mark.parametrize("law", pairwise_laws.LAWS)
def test_law(law: Callable[[Transport], None], size: int) -> None:
    run_ranks(size, law)


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES_OF_WORLDS[2:])
@pytest.mark.parametrize("graph", pairwise_laws.GRAPHS)
def test_many_exchanges_converge_without_deadlock(graph: str, size: int) -> None:
    run_ranks(size, lambda t: pairwise_laws.law_many_exchanges_and_no_deadlock(t, graph))


def test_unresponsive_peer_raises_timeout() -> None:
    run_ranks(2, pairwise_laws.law_silence_is_a_timeout)


def test_two_requests_that_cross_make_one_average(monkeypatch: pytest.MonkeyPatch) -> None:
    """Barriers hold back both answers until both requests have been handled."""
    both = threading.Barrier(2)
    meet = AveragingService._meet_half_way

    def together(service: AveragingService, theirs: torch.Tensor, peer: int) -> float:
        both.wait(30.0)
        met = meet(service, theirs, peer)
        both.wait(30.0)
        return met

    monkeypatch.setattr(AveragingService, "_meet_half_way", together)

    def law(transport: Transport) -> None:
        x = torch.tensor([4.0, 8.0]) * transport.rank
        averager = PairwiseAverager(transport, Ledger(), x, timeout=60.0)
        averager.average_with(1 - transport.rank)
        averager.close(60.0)
        assert x.tolist() == [2.0, 4.0]

    run_ranks(2, law)


def test_transport_without_thread_support_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(InProcessTransport, "concurrent", False)

    def law(transport: Transport) -> None:
        with pytest.raises(TransportError, match="MPI_THREAD_MULTIPLE"):
            PairwiseAverager(transport, Ledger(), torch.zeros(1))

    run_ranks(2, law)


def test_service_thread_failure_is_raised_by_next_request() -> None:
    """The failure is a message that is larger than the buffer."""

    def law(transport: Transport) -> None:
        averager = PairwiseAverager(transport, Ledger(), torch.zeros(1), timeout=10.0)
        if transport.rank == 1:
            averager._transport.send(np.zeros(1, np.uint8), 0, HEADER)
            averager._transport.send(torch.zeros(5), 0, VALUES)
            averager.close(10.0)
        else:
            averager._service._thread.join()
            with pytest.raises(TransportError, match=r"service thread failed: .* 20 bytes"):
                averager.average_with(1)
            averager._transport.send(np.array([DONE], np.uint8), 1, HEADER)

    run_ranks(2, law)
