"""Properties of every exchange, for any number of ranks.

Every rank calls each ``law_*`` function with its transport and the factory of a dense or a payload exchange.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

import numpy as np
import torch

from hpc_fl.collectives import Allgather, DenseAllreduce, Summed, dense_bytes
from hpc_fl.comm.control import allgather_bytes
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import Codec, Identity, Payload
from hpc_fl.core.telemetry import Ledger
from hpc_fl.exchange import (
    DenseExchange,
    Encoder,
    Exchange,
    ExchangeResult,
    PayloadExchange,
    Plain,
    ReducedExchange,
    Updates,
)

Make = Callable[[Transport, Ledger, Sequence[str]], Exchange]

N = 37
PARTIES = 7
TOTAL = sum(range(1, PARTIES + 1))


def party(number: int, buffer: int) -> torch.Tensor:
    """Return one party's buffer (N,), which is the same on whichever rank hosts the party."""
    return torch.randn(N, generator=torch.Generator().manual_seed(100 * buffer + number))


def hosted(transport: Transport) -> list[int]:
    return list(range(transport.rank, PARTIES, transport.size))


def dense(transport: Transport, ledger: Ledger, names: Sequence[str]) -> Exchange:
    return DenseExchange(
        transport,
        DenseAllreduce(transport, ledger),
        lengths=dict.fromkeys(names, N),
        device=torch.device("cpu"),
    )


def payloads(
    transport: Transport,
    ledger: Ledger,
    names: Sequence[str],
    codec: Codec | None = None,
    encoder: Callable[[Codec], Encoder] = Plain,
    n: int = N,
) -> Exchange:
    encoders = {name: encoder(codec or Identity()) for name in names}
    lengths = dict.fromkeys(names, n)
    allgather = Allgather(transport, ledger)
    return PayloadExchange(transport, encoders, allgather, lengths=lengths, device=torch.device("cpu"))


def reduced(transport: Transport, ledger: Ledger, names: Sequence[str]) -> Exchange:
    # The allreduce is fixed, because a measured choice would change the bytes that the laws count.
    reductions = {
        name: Summed(transport, ledger, Identity(), feedback=False, mean=False, dense=DenseAllreduce)
        for name in names
    }
    return ReducedExchange(
        transport,
        reductions,
        ledger,
        lengths=dict.fromkeys(names, N),
        hosted=hosted(transport),
        device=torch.device("cpu"),
    )


MAKERS: Final[dict[str, Make]] = {"dense": dense, "payloads": payloads, "reduced": reduced}


def headers(parties: int) -> int:
    """Return the bytes of a rank's message besides the payloads' values, for one float32 buffer."""
    payload_header = len(Payload(0, 0, (np.empty(0, np.float32),)).tobytes())
    padding = -4 * N % 8
    # The message's length takes 8 bytes, and its head 88 and another 16 for each party.
    return 8 + 88 + parties * (16 + payload_header + padding)


def sent(make: Make, parties: int, size: int) -> dict[str, int]:
    """Return the bytes that a rank with this many parties sends per buffer, by the documented formulas."""
    if make is dense:
        tail = 5
        return {"allreduce": -(-2 * (size - 1) * 4 * (N + tail) // size)}
    if make is reduced:
        agreed = 16 + 1
        told = 5 * 8
        counted = {"headers": (size - 1) * (agreed + told)}
        return counted if size == 1 else counted | {"allreduce": dense_bytes(N, size)}
    return {"allgather": (size - 1) * parties * 4 * N, "headers": (size - 1) * headers(parties)}


def updates(parties: Sequence[int], names: Sequence[str] = ("update",), **spoil: float) -> Iterator[Updates]:
    """Build updates whose weights are the party ids plus 1. ``p2=x`` puts x into party 2's first buffer."""
    if not parties:
        return
    buffers = {name: torch.stack([party(p, b) for p in parties]) for b, name in enumerate(names)}
    for key, value in spoil.items():
        number = int(key.removeprefix("p"))
        if number in parties:
            buffers[names[0]][parties.index(number), 5] = value
    weights = np.array([p + 1 for p in parties], np.float32)
    yield Updates(parties, buffers, weights, torch.tensor([float(p) for p in parties]))


def one(party_id: int, row: torch.Tensor, weight: float = 1.0) -> list[Updates]:
    """Return the updates of a single party, with the update `row` (n,) and no loss."""
    return [Updates([party_id], {"update": row[None]}, np.full(1, weight, np.float32), torch.zeros(1))]


def mean(parties: Sequence[int], buffer: int = 0) -> torch.Tensor:
    """Return the mean of the parties' buffers, with the weights of `updates`."""
    rows = torch.stack([party(p, buffer).double() * (p + 1) for p in parties])
    return (rows.sum(0) / sum(p + 1 for p in parties)).float()


def same_everywhere(transport: Transport, mixed: ExchangeResult) -> None:
    bits = b"".join(b.numpy().tobytes() for b in mixed.buffers.values())
    assert len(set(allgather_bytes(transport, bits))) == 1, "all ranks hold identical bits"


def law_the_result_is_the_weighted_mean(transport: Transport, make: Make) -> None:
    exchange = make(transport, Ledger(), ("update", "control"))
    for round_ in range(2):  # nothing of the first round is left in the second
        mixed = exchange(updates(hosted(transport), ("update", "control")), round_, total=TOTAL)
        everybody = range(PARTIES)
        torch.testing.assert_close(mixed.buffers["update"], mean(everybody), rtol=1e-5, atol=1e-6)
        torch.testing.assert_close(mixed.buffers["control"], mean(everybody, 1), rtol=1e-5, atol=1e-6)
        assert mixed.weight == sum(p + 1 for p in everybody)
        assert abs(mixed.loss - sum(p * (p + 1) for p in everybody) / mixed.weight) < 1e-5
        assert (mixed.parties, mixed.left_out, mixed.stop) == (PARTIES, (), False)
        assert mixed.payload_bytes == mixed.plain_bytes == PARTIES * 2 * 4 * N
        tail = 5
        assert (
            dense_bytes(2 * N, transport.size)
            <= mixed.dense_bytes
            <= dense_bytes(2 * N + tail, transport.size)
        )
        same_everywhere(transport, mixed)


def law_one_by_one_or_together_is_the_same_mean(transport: Transport, make: Make) -> None:
    exchange = make(transport, Ledger(), ("update",))
    singly = (update for number in hosted(transport) for update in updates([number]))
    mixed = exchange(singly, total=TOTAL)
    torch.testing.assert_close(mixed.buffers["update"], mean(range(PARTIES)), rtol=1e-5, atol=1e-6)


def law_a_spoilt_party_is_left_out_and_named(transport: Transport, make: Make) -> None:
    for names in (("update",), ("update", "control")):
        exchange = make(transport, Ledger(), names)
        for round_, value in enumerate((float("nan"), float("inf"), -float("inf"))):
            spoilt = updates(hosted(transport), names, p2=value, p5=value)
            mixed = exchange(spoilt, round_, total=TOTAL)
            assert mixed.left_out == (2, 5)
            assert exchange.left_out == [p for p in (2, 5) if p in hosted(transport)]
            assert mixed.parties == PARTIES - 2
            for b, name in enumerate(names):
                wanted = mean([0, 1, 3, 4, 6], b)
                torch.testing.assert_close(mixed.buffers[name], wanted, rtol=1e-5, atol=1e-6)
            same_everywhere(transport, mixed)


def law_a_loss_that_is_not_finite_leaves_its_party_out(transport: Transport, make: Make) -> None:
    exchange = make(transport, Ledger(), ("update",))
    ids = [2 * transport.rank, 2 * transport.rank + 1]
    losses = torch.tensor([1.0, float("nan")])
    local_updates = [Updates(ids, {"update": torch.ones(2, N)}, np.ones(2, np.float32), losses)]
    mixed = exchange(local_updates, total=2.0 * transport.size)
    assert mixed.left_out == tuple(range(1, 2 * transport.size, 2))
    assert abs(mixed.loss - 1.0) < 1e-6
    assert mixed.weight == transport.size


def law_large_but_finite_updates_take_part(transport: Transport, make: Make) -> None:
    exchange = make(transport, Ledger(), ("update",))
    row = torch.full((N,), 3e38)
    mixed = exchange(one(transport.rank, row.clone(), 100), total=100 * transport.size)
    assert mixed.left_out == ()
    torch.testing.assert_close(mixed.buffers["update"], row, rtol=1e-6, atol=0.0)


def law_nobody_contributes_nothing_changes(transport: Transport, make: Make) -> None:
    exchange = make(transport, Ledger(), ("update",))
    mixed = exchange([], total=TOTAL)
    assert (mixed.parties, mixed.payload_bytes) == (0, 0)
    assert np.isnan(mixed.loss)
    assert (mixed.buffers["update"] == 0).all()


def law_parties_without_weight_change_nothing(transport: Transport, make: Make) -> None:
    exchange = make(transport, Ledger(), ("update",))
    mixed = exchange(one(transport.rank, torch.ones(N), 0.0), total=0.0)
    assert (mixed.parties, mixed.weight) == (transport.size, 0.0)
    assert (mixed.buffers["update"] == 0).all()


def law_one_rank_stops_all(transport: Transport, make: Make) -> None:
    exchange = make(transport, Ledger(), ("update",))
    assert exchange([], total=TOTAL, stop=transport.rank == transport.size - 1).stop


def law_started_and_waited_is_the_same(transport: Transport, make: Make) -> None:
    exchange = make(transport, Ledger(), ("update",))
    mixed = exchange.start(updates(hosted(transport)), total=TOTAL).wait()
    torch.testing.assert_close(mixed.buffers["update"], mean(range(PARTIES)), rtol=1e-5, atol=1e-6)


def law_the_ledger_has_the_formulas_bytes(transport: Transport, make: Make) -> None:
    ledger = Ledger()
    parties = hosted(transport)
    exchange = make(transport, ledger, ("update",))
    exchange(updates(parties), total=TOTAL)
    assert ledger.take() == sent(make, len(parties), transport.size)


LAWS = [value for name, value in list(globals().items()) if name.startswith("law_")]
