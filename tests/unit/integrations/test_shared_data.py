"""How Lightning and Trainer tell a shared validation set from the parties' own ones, and average metrics."""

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


def test_one_partys_nan_metric_is_left_out_of_the_mean_but_its_nan_loss_is_not(monkeypatch):
    others = [
        ({"eval_auc": 0.5, "eval_loss": 1.0, "eval_r": np.nan}, 10),
        ({"eval_auc": 0.9, "eval_loss": 1.0, "eval_r": np.nan}, 30),
    ]
    monkeypatch.setattr(shared_data, "of_all_ranks", lambda own: [own, *others])
    with pytest.warns(RuntimeWarning, match="'eval_auc' is NaN") as caught:
        means = shared_data.mean_by_rows(dict.fromkeys(["eval_auc", "eval_loss", "eval_r"], np.nan), 20)
    assert means == pytest.approx({"eval_auc": 0.8, "eval_loss": np.nan, "eval_r": np.nan}, nan_ok=True)
    assert len(caught) == 1
