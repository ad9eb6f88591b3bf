"""The sparse mean over senders equals the rule on dense rows."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from hpc_fl.collectives import Allgather
from hpc_fl.comm.threads.transport import solo
from hpc_fl.compression import TopK
from hpc_fl.core.telemetry import Ledger
from hpc_fl.exchange import Plain, Updates
from hpc_fl.exchange.robust import SendersMean
from hpc_fl.exchange.sparse_mean import SparseMeanExchange


class Unlisted(TopK):
    """A codec whose reading does not list its entries, as a user's may not."""

    @staticmethod
    def read(payload, like):
        return replace(TopK.read(payload, like), indices=None, values=None)


def sparse_mean(codec, rows, weights):
    transport = solo()
    exchange = SparseMeanExchange(
        transport,
        {"update": Plain(codec)},
        Allgather(transport, Ledger()),
        lengths={"update": rows.shape[1]},
        device=torch.device("cpu"),
    )
    parties = list(range(len(rows)))
    updates = Updates(parties, {"update": rows}, np.array(weights, np.float32), torch.zeros(len(rows)))
    result = exchange([updates], total=sum(weights))
    return result.indices["update"].tolist(), result.buffers["update"].tolist()


@pytest.mark.parametrize("codec", [TopK(k=4), Unlisted(k=4)], ids=["listed", "unlisted"])
def test_zeros_and_weightless_parties_are_not_senders_and_cancelled_elements_are_dropped(codec):
    rows = torch.tensor([[1.0, 0, 2, 3, 0], [3, 4, 0, -1, 0], [9, 0, 0, 0, 9]])
    dense = SendersMean()(rows[:2], torch.tensor([1.0, 3.0]))
    assert dense.tolist() == [2.5, 4, 2, 0, 0]
    assert sparse_mean(codec, rows, [1, 3, 0]) == ([0, 1, 2], dense[:3].tolist())


@pytest.mark.parametrize("value", [0.0, torch.nan])
def test_the_mean_of_nothing_has_no_entries(value):
    assert sparse_mean(TopK(k=2), torch.full((2, 5), value), [1, 1]) == ([], [])
