"""Round records count every kind of traffic, and compute savings from the exchange alone."""

import pytest

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry import Ledger, Spans
from hpc_fl.engine.metrics import KINDS, RoundRecords
from hpc_fl.exchange import ExchangeResult
from hpc_fl.training.evaluation.evaluate import Scores

EXCHANGED = {"allreduce", "shared_memory", "allgather", "gossip", "activations", "broadcast", "headers"}
DENSE = 1000


def mixed() -> ExchangeResult:
    """A round in which nothing was encoded."""
    return ExchangeResult(
        buffers={},
        weight=1.0,
        loss=0.5,
        parties=1,
        left_out=(),
        stop=False,
        payload_bytes=8,
        plain_bytes=8,
        dense_bytes=DENSE,
    )


@pytest.mark.parametrize("size", [1, 2, 5])
@pytest.mark.parametrize("kind", KINDS)
def test_bytes_of_every_kind_are_in_the_record_and_those_of_the_exchange_in_the_savings(
    kind: str, size: int
) -> None:
    def law(transport: Transport) -> None:
        ledger = Ledger()
        records = RoundRecords(transport, ledger, Spans(), Ledger())
        records.begin(0.0)
        ledger.add(kind, 100 * (transport.rank + 1))
        record = records.make(1, (0,), mixed(), None)
        assert (record is None) == (transport.rank != 0)
        if record is None:
            return
        total = 100 * size * (size + 1) // 2
        assert record["bytes_sent"][kind] == [100 * (rank + 1) for rank in range(size)]
        assert record["bytes_total"] == total
        share = f"{100 * (total if kind in EXCHANGED else 0) / (DENSE * size):.3g} %"
        assert records.savings()["exchange sent"].startswith(share)
        if kind in EXCHANGED:
            assert "all messages" not in records.savings()
        else:
            assert records.savings()["all messages"].startswith(f"{100 * total / (DENSE * size):.3g} %")

    run_ranks(size, law)


def test_an_unknown_kind_of_traffic_is_refused() -> None:
    def law(transport: Transport) -> None:
        ledger = Ledger()
        ledger.add("rumour", 1)
        with pytest.raises(ValueError, match=r"rumour.*add them to KINDS"):
            RoundRecords(transport, ledger, Spans(), Ledger()).make(1, (0,), mixed(), None)

    run_ranks(1, law)


def test_the_record_has_only_the_scores_that_were_measured() -> None:
    def law(transport: Transport) -> None:
        records = RoundRecords(transport, Ledger(), Spans(), Ledger())
        spread = {"min": 0.1, "mean": 0.2, "max": 0.3, "std": 0.1}
        whole = Scores(0.5, 0.25, spread, 0.125, spread, spread)
        record = records.make(1, (0,), mixed(), whole)
        assert record is not None
        assert record | whole.record() == record
        assert set(whole.record()) == {
            "loss",
            "accuracy",
            "party_accuracy",
            "consensus_distance",
            "model_accuracy",
            "model_loss",
        }
        assert Scores(0.5, None, None).record() == {"loss": 0.5}

    run_ranks(1, law)
