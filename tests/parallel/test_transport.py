"""The transport laws on the launched ranks, and behaviour specific to MPI."""

from collections.abc import Callable

import numpy as np
import pytest
import torch
from laws.membership_laws import law_a_revoked_group_can_be_replaced
from laws.size_laws import SIZE_LAWS
from laws.transport_laws import LAWS, split_in_two, staged_tensors
from mpi4py import MPI
from support.mpi_counts import counts_up_to

from hpc_fl.comm.mpi import operations
from hpc_fl.comm.mpi.transport import MpiTransport
from hpc_fl.comm.runtime import guard, launched, set_threads
from hpc_fl.comm.transport import Transport
from hpc_fl.errors import TransportError, TransportTimeout

Law = Callable[[Transport], None]


@pytest.mark.parametrize("law", LAWS)
def test_law(law: Law, transport: Transport) -> None:
    law(transport)


@pytest.mark.parametrize("law", LAWS)
def test_law_over_mpi_with_a_time_limit(law: Law) -> None:
    """With a limit every call goes through its nonblocking form."""
    transport = MpiTransport(MPI.COMM_WORLD, timeout=100.0)
    law(transport)
    transport.close()


@pytest.mark.parametrize("law", LAWS)
def test_law_with_staged_tensors(law: Law, transport: Transport) -> None:
    with staged_tensors(split_in_two):
        law(transport)


@pytest.mark.parametrize("timeout", [None, 100.0])
@pytest.mark.parametrize("law", SIZE_LAWS)
def test_law_beyond_the_count_of_mpi(law: Law, timeout: float | None) -> None:
    with counts_up_to(5) as comm:
        transport = MpiTransport(comm, timeout)
        law(transport)
        with staged_tensors(split_in_two):
            law(transport)
        transport.close()


def test_the_check_of_counts_notices_a_larger_call() -> None:
    with counts_up_to(5) as comm, pytest.raises(AssertionError, match="Bcast of 6 elements"):
        comm.Dup().Bcast((np.zeros(6), MPI.DOUBLE))


@pytest.mark.parametrize("make", [np.arange, torch.arange])
def test_a_message_may_exceed_the_mpi_count_limit(make, monkeypatch: pytest.MonkeyPatch) -> None:
    transport = MpiTransport(MPI.COMM_WORLD)
    monkeypatch.setattr(operations, "MAX_ELEMENTS", 3)
    after, before = ((transport.rank + step) % transport.size for step in (1, -1))
    for length, shorter in [(10, "no"), (7, "any"), (2, "any"), (0, "empty")]:
        room = -make(10)
        receive = transport.irecv(room, before, shorter=shorter)
        transport.send(make(length) + transport.rank, after)
        receive.wait()
        assert room.tolist() == [i + before if i < length else -i for i in range(10)]
    receive = transport.irecv(make(10), before, shorter="no")
    transport.isend(make(7), after).wait()
    with pytest.raises(TransportError, match="56 bytes"):
        receive.wait()
    transport.close()


@pytest.mark.skipif(launched() is not None, reason="with several ranks it needs mpirun --with-ft ulfm")
def test_a_revoked_group_can_be_replaced() -> None:
    transport = MpiTransport(MPI.COMM_WORLD)
    law_a_revoked_group_can_be_replaced(transport)
    transport.close()


def test_blocking_receive_times_out() -> None:
    """Nobody sends: the receive raises, names its peer, and the message may still come later."""
    transport = MpiTransport(MPI.COMM_WORLD, timeout=0.05)
    peer = (transport.rank + 1) % transport.size
    with pytest.raises(TransportTimeout, match=f"receive from rank {peer}"):
        transport.recv(np.zeros(1), peer)
    MPI.COMM_WORLD.Barrier()
    transport.isend(np.zeros(1), (transport.rank - 1) % transport.size).wait(60.0)
    MPI.COMM_WORLD.Barrier()
    transport.close()


def test_messages_that_do_not_fit_are_errors(transport: Transport) -> None:
    """MPI's own error arrives as TransportError, and the transport can be used again."""
    request = transport.isend(np.zeros(3), transport.rank)
    with pytest.raises(TransportError):
        transport.recv(np.zeros(1), transport.rank)
    request.wait()
    total = np.ones(1)
    transport.allreduce(total)
    assert total[0] == transport.size


def test_a_closed_transport_does_not_pretend_to_communicate() -> None:
    transport = MpiTransport(MPI.COMM_WORLD)
    transport.close()
    with pytest.raises(TransportError, match="is closed"):
        transport.allgather(np.zeros(1), np.zeros(transport.size))


def test_an_unknown_error_is_not_reported_as_rank_failure() -> None:
    """Without ULFM, mpi4py uses one error code for both."""
    error = operations.failure(MPI.COMM_WORLD, "send", MPI.Exception(MPI.ERR_UNKNOWN))
    assert type(error) is TransportError


def test_guard_does_not_abort_when_all_ranks_exit_with_one_code(transport: Transport) -> None:
    with pytest.raises(SystemExit) as left, guard(transport):
        raise SystemExit(75)
    assert left.value.code == 75


def test_set_threads_divides_the_cores_among_ranks(transport: Transport) -> None:
    """All ranks' threads together do not exceed the cores, unless there are more ranks than cores."""
    before = torch.get_num_threads()
    share = set_threads(transport, None)
    assert torch.get_num_threads() == share >= 1
    assert set_threads(transport, 3) == torch.get_num_threads() == 3
    torch.set_num_threads(before)
