"""A user's codec and data source need no base class."""

from typing import Any

import numpy as np
import pytest
import torch
from numpy.typing import NDArray
from torch import Tensor

import hpc_fl
from hpc_fl.compression import ErrorFeedback, Payload
from hpc_fl.strategies import FedAvgM

QUIET = {"progress": False, "tensorboard": False, "report": False}


def test_elements_beyond_the_trainable_ones_move_by_their_mean():
    params = torch.zeros(3)
    FedAvgM(lr=0.5).apply(params, {"update": torch.ones(3)}, {"momentum": torch.zeros(2)}, 2)
    assert params.tolist() == [0.5, 0.5, 1.0]


class OwnCodec:
    """A codec by shape alone, with the fewest methods."""

    name = "own"
    id = 200
    linear = True
    unbiased = True
    selects = False

    def contraction(self, n: int) -> float:
        return 1.0

    def nbytes(self, n: int) -> int:
        return 4 * n

    def at(self, round_: int, party_id: int) -> "OwnCodec":
        return self

    def encode(self, x: Tensor) -> Payload:
        return Payload(self.id, len(x), (x.numpy().copy(),), ())

    def encode_keeping(self, x: Tensor, kept: object, spare: Tensor) -> tuple[Payload, dict[str, Tensor]]:
        return self.encode(x), {"residual": spare.zero_()}

    def decode(self, payload: Payload, out: Any) -> None:
        np.asarray(out)[:] = payload.parts[0]

    def accumulate(self, payload: Payload, weight: float, out: Any) -> None:
        np.asarray(out)[:] += np.float32(weight) * payload.parts[0]


def test_an_own_codec_keeps_and_gives_back() -> None:
    feedback = ErrorFeedback(OwnCodec())  # type: ignore[arg-type]
    payload = feedback.encode(3, 0, torch.arange(4.0))
    assert payload.parts[0].tolist() == [0, 1, 2, 3]
    assert feedback.state()[3]["residual"].tolist() == [0, 0, 0, 0]


class OwnRows:
    """A source by shape alone; x says the label."""

    shape = (2,)
    groups = None

    def __init__(self, samples: int) -> None:
        self.labels = np.arange(samples) % 2

    def __len__(self) -> int:
        return len(self.labels)

    def rows(self, indices: NDArray[np.int64]) -> tuple[NDArray[Any], NDArray[Any]]:
        y = self.labels[indices]
        return np.stack([y, 1 - y], 1).astype(np.float32), y


@pytest.mark.parametrize("exchange", [{}, {"collective": "allgather", "error_feedback": True}])
def test_a_run_takes_own_rows_and_codec(exchange: dict[str, Any], tmp_path: Any) -> None:
    codec = {"name": f"{__name__}:OwnCodec"}
    tree = {
        "rounds": 2, "parties": 2, "partition": "shuffle", "model": "logistic", "telemetry": QUIET,
        "exchange": {"codec": codec, **exchange},
    }  # fmt: skip
    data = hpc_fl.Dataset("own", OwnRows(40), OwnRows(10), 2)
    result = hpc_fl.train(hpc_fl.make_config(tree), dataset=data, run_dir=tmp_path / "run")
    assert result.accuracy == 1.0
