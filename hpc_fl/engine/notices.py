"""Notices about rounds that were replayed, excluded parties, changed nothing, mixed little or cost much."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from math import ceil, inf, isclose
from statistics import fmean
from typing import Any, Final

from hpc_fl.comm.control import allgather_bytes, allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import EXCLUSIONS
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.config.elastic import Elastic
from hpc_fl.config.schema import CheckpointSection
from hpc_fl.core.telemetry.events import Notice, PartyLeftOut
from hpc_fl.core.telemetry.totals import describe_gossip
from hpc_fl.core.telemetry.units import format_bytes, format_seconds
from hpc_fl.elastic.replicas import RECOVERY, REPLICATION
from hpc_fl.exchange import ExchangeResult
from hpc_fl.gossip.training import LEAST_MIXING
from hpc_fl.training.evaluation.scores import Scores

_MEASUREMENTS: Final = 5
"""The number of recent values of ``mixing_share`` that are averaged."""
_ACCURACY_GAP: Final = 0.02
_LOSS_GAP: Final = 0.05
"""The own models differ from their mean if their accuracy, or in proportion their loss, is this far off."""
_SLOW_EVALUATION: Final = 0.25
_SLOW_EVALUATIONS: Final = 2.0
"""The seconds of one evaluation and of all so far, below which their cost is not worth a notice."""
_SLOW_CHECKPOINTS: Final = 120.0
_CHECKPOINT_SHARE: Final = 0.1
"""The seconds of all checkpoints, and their share of the time, above which the run says so."""


def gather_causes(transport: Transport, causes: Mapping[int, str]) -> dict[int, str]:
    """Return why each party of any rank was excluded, given this rank's ``causes`` (collective)."""
    texts = allgather_bytes(declare(transport, EXCLUSIONS), json.dumps(list(causes.items())).encode())
    return {party: why for text in texts for party, why in json.loads(text)}


def round_notices(
    rounds_done: int, cohort: Sequence[int], result: ExchangeResult, causes: Mapping[int, str]
) -> Iterator[Notice | PartyLeftOut]:
    """Yield the events about the last round. ``causes`` is the result of :func:`gather_causes`."""
    if result.replayed:
        yield Notice(f"round {rounds_done} {result.replayed}")
    if result.left_out:
        first = min(causes, default=result.left_out[0])
        reason = causes.get(first, "its update, or the sum of its rank's, is not finite")
        yield PartyLeftOut(rounds_done, result.left_out, f"in party {first} {reason}")
    if not result.changes and (cohort or result.refused):
        # Excluded parties have been reported above, and need no further reason.
        why = "" if result.left_out else "no party of its cohort has samples, or none came in time"
        why = result.refused or why
        text = f"warning: round {rounds_done} changed nothing, no update counted"
        yield Notice(f"{text}: {why}" if why else text)


def logit_warnings(transport: Transport, scores: Scores, *, is_local: bool) -> Iterator[str]:
    """Warn if a binary task on logits predicts no 0, and no output lies outside [0, 1] (collective)."""
    accuracy = scores.accuracy
    f1 = scores.f1
    # Without true negatives, accuracy = TP / n and F1 = 2 TP / (n + TP), which gives this equality.
    if accuracy and f1 and accuracy < 1 and isclose(f1, 2 * accuracy / (1 + accuracy)):
        # Under data.local, a site keeps the range of its outputs to itself.
        in_range = [scores.in_unit_range] if is_local else allgather_json(transport, scores.in_unit_range)
        if True in in_range and False not in in_range:
            yield (
                "the model's output is above 0 for every test target of 0. If its outputs are "
                "probabilities and no logits, the scores are wrong: return torch.logit(outputs, 1e-6)."
            )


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


class ReplicationWatch:
    """Warns once if the commits of an elastic run send more than its exchanges, unless it has regrouped."""

    def __init__(self, elastic: Elastic | None = None, *, regrouped: bool = False) -> None:
        self._rounds = self._replicated = self._exchanged = 0
        self._has_warned = regrouped
        elastic = elastic or Elastic()
        self._advice = ""
        if elastic.replicas > 1:
            self._advice += "lower elastic.replicas, or "
        if elastic.residuals != "drop":
            self._advice += "set elastic.residuals=drop, or "

    def notices(self, record: Mapping[str, Any]) -> Iterator[Notice]:
        """Count a round's record, and yield the warning when it is due."""
        self._rounds += 1
        # A record counts the commit before it, and a session's first commit sends unchanged state too.
        if self._has_warned or self._rounds == 1 or REPLICATION not in record["bytes_sent"]:
            return
        sent = {kind: sum(by_rank) for kind, by_rank in record["bytes_sent"].items() if kind != RECOVERY}
        self._replicated += sent.pop(REPLICATION)
        self._exchanged += sum(sent.values())
        if self._replicated > self._exchanged:
            self._has_warned = True
            yield Notice(
                f"warning: the replicas of the parties' state took {format_bytes(self._replicated)}, and the "
                f"exchange only {format_bytes(self._exchanged)}. On a slow link, {self._advice}"
                "rely on checkpoints instead of --elastic."
            )


class CheckpointWatch:
    """Says once what to set if checkpoints have taken minutes, and over a tenth of the time."""

    def __init__(self, settings: CheckpointSection) -> None:
        self._settings = settings
        self._writing = 0.0
        self._has_warned = False

    def notices(self, seconds: float, elapsed: float, rounds: int, *, timed: bool) -> Iterator[Notice]:
        """Count a checkpoint of so many ``seconds``, after this job's ``elapsed`` seconds and ``rounds``."""
        if timed and self._settings.seconds == "auto":  # That interval follows the cost by itself.
            return
        self._writing += seconds
        # A resumed job may write its first checkpoint after only a part of the interval.
        is_typical = timed or rounds >= (self._settings.every or inf)
        is_slow = self._writing > max(_SLOW_CHECKPOINTS, _CHECKPOINT_SHARE * elapsed)
        if is_typical and is_slow and not self._has_warned:
            self._has_warned = True
            if timed:
                remedy = "checkpoint.seconds"
            else:
                remedy = "checkpoint.every, or set it to null for timed ones only"
            yield Notice(
                f"warning: checkpoints have taken {format_seconds(self._writing)}, which is "
                f"{self._writing / elapsed:.0%} of the time. Raise {remedy}."
            )


class EvaluationWatch:
    """Says once what to set if evaluation takes longer than training."""

    def __init__(self, config: Config) -> None:
        self._last_round = config.rounds
        self._rounds = 0
        self._evaluations = 0
        self._training = self._evaluating = 0.0
        self._has_warned = False

    def notices(self, record: Mapping[str, Any]) -> Iterator[Notice]:
        """Count a round's record, and yield the notice when it is due."""
        self._rounds += 1
        self._training += record["seconds"]["train"]
        self._evaluating += record["seconds"]["evaluate"]
        if self._has_warned or "loss" not in record or record["round"] == self._last_round:
            return
        self._evaluations += 1
        evaluation_seconds = self._evaluating / self._evaluations
        round_seconds = self._training / self._rounds
        if (
            round_seconds
            and evaluation_seconds >= _SLOW_EVALUATION
            and self._evaluating > max(self._training, _SLOW_EVALUATIONS)
        ):
            self._has_warned = True
            every = ceil(4 * evaluation_seconds / round_seconds)
            yield Notice(
                f"an evaluation takes {format_seconds(evaluation_seconds)}, and a round's training "
                f"{format_seconds(round_seconds)}. With evaluate.every={every} it would cost a "
                "quarter of the training. A smaller test set helps too, and so may evaluate.parties=false."
            )
