"""Warns of compressed gossip that hardly mixes."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping
from statistics import fmean
from typing import Any, Final

from hpc_fl.core.telemetry.events import Notice
from hpc_fl.core.telemetry.totals import describe_gossip
from hpc_fl.gossip.training import LEAST_MIXING

_MEASUREMENTS: Final = 5
"""The number of recent values of ``mixing_share`` that are averaged."""
_ACCURACY_GAP: Final = 0.02
_LOSS_GAP: Final = 0.05
"""The own models differ from their mean if their accuracy, or in proportion their loss, is this far off."""


class MixingWatch:
    """Warns once if compressed gossip hardly mixes, and the parties' own models score unlike their mean."""

    def __init__(self) -> None:
        self._shares: deque[float] = deque(maxlen=_MEASUREMENTS)
        self._has_warned = False

    def notices(self, record: Mapping[str, Any]) -> Iterator[Notice]:
        """Count a round's record, and yield the warning when it is due."""
        if "mixing_share" in record:
            self._shares.append(record["mixing_share"])
        if self._has_warned or len(self._shares) < _MEASUREMENTS or "loss" not in record:
            return
        share = fmean(self._shares)
        if share < LEAST_MIXING and (symptom := _disagreement(record)):
            self._has_warned = True
            yield Notice(
                f"warning: the parties' own models hardly mix: {symptom}. Gossip ({describe_gossip(record)}) "
                f"moves them {max(share, 0):.1%} as far towards their neighbours as it would without a "
                "codec. Start a run with another exchange.codec, such as fourbit or bf16. "
                "If you have set exchange.gossip.step or exchange.gossip.method, remove them first."
            )


def _disagreement(record: Mapping[str, Any]) -> str:
    """Describe how the own models of an evaluated round differ from their mean, or return "" if hardly."""
    if "model_loss" not in record:  # They are not scored.
        return f"their distance from the mean model is {record['consensus_distance']:.3g}"

    if "accuracy" in record:
        key, gap = "accuracy", _ACCURACY_GAP
    else:
        key, gap = "loss", _LOSS_GAP * record["loss"]
    party_score = record[f"model_{key}"]["mean"]
    mean_model_score = record[key]
    about = "about " if "estimated" in record else ""
    of_sample = " on a sample" if f"model_{key}" in record.get("sampled", ()) else ""
    text = f"their {key} is {party_score:.4f}{of_sample}, and the mean model's {about}{mean_model_score:.4f}"
    return text if abs(party_score - mean_model_score) > abs(gap) else ""
