"""Builds the masked sums of a site's scores."""

from __future__ import annotations

from typing import Any

from numpy.typing import NDArray

from hpc_fl.comm.gate import MessageKind, declare
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.privacy.statistics import statistics_sum
from hpc_fl.training.evaluation.measure import Sum


def masks_scores(config: Config) -> bool:
    """Return whether scores are masked. Without ``data.local``, every rank can read all samples anyway."""
    return config.data.local and config.exchange.secure is not None


def masked_sum(transport: Transport, ledger: Ledger, kind: MessageKind) -> Sum:
    """Return a collective that sums arrays under masks, and counts its bytes as "control"."""
    sum_ledger = Ledger()
    add = statistics_sum(declare(transport, kind), secure=True, ledger=sum_ledger)

    def counted(values: NDArray[Any]) -> NDArray[Any]:
        total = add(values)
        ledger.add("control", sum(sum_ledger.take().values()))
        return total

    return counted
