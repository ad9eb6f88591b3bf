"""The hash by which Lightning and Trainer tell a shared validation set from the parties' own ones."""

import numpy as np
import pytest
import torch

from hpc_fl.integrations import shared_data


@pytest.mark.parametrize(
    ("value", "is_shared"),
    [
        (torch.as_tensor(np.array([], np.int64)), True),
        (torch.ones(1, 3)[:, -1], True),
        (torch.ones(2, device="meta"), False),
        (object(), False),
    ],
    ids=["empty", "strided", "unreadable", "object"],
)
def test_equal_batches_count_as_shared_unless_they_cannot_be_compared(value, is_shared, monkeypatch):
    def digest(rank):
        monkeypatch.setattr(shared_data.dist, "get_rank", lambda: rank)
        return shared_data.party_digest([{"boxes": [value]}], None)

    monkeypatch.setattr(shared_data, "of_all_ranks", lambda own, _: [own])
    assert (digest(0) == digest(1)) == is_shared
