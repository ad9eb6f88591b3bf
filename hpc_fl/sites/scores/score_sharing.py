"""Shares the parties' scores at the end of a run under secure aggregation, within a site's limits.

An "area" is a party's AUROC for one target, and ``told`` holds the scores of each target over all sites.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final

import numpy as np

from hpc_fl.comm.transport import Transport
from hpc_fl.core.outputs import replace_durably
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.engine.callbacks.base import Callback
from hpc_fl.errors import few
from hpc_fl.sites.scores.masking import Masking
from hpc_fl.training.evaluation.binary_metrics import BinaryRows
from hpc_fl.training.evaluation.measure import Sum, spread_of
from hpc_fl.training.evaluation.pooling import allgather_site_scores
from hpc_fl.training.evaluation.scores import LocalScores, PartyScores, Scores
from hpc_fl.training.evaluation.targets import add_party_areas, areas_of, scores_by_target, target_record

_log = logging.getLogger(__name__)
MOST_ENDS: Final = 3
"""How often a site shares final scores in one run, which can be extended after it has ended."""


@dataclass(eq=False, kw_only=True)
class ScoreSharing(Callback):
    """Adds the parties' scores and the exact AUROC to the last evaluation of a completed run.

    Attributes:
        transport: The ranks that evaluate together.
        ledger: Counts the bytes that are sent.
        masking: The masked sum and the minimum count of all sites.
        add_histogram: Sums the final histogram under masks.
        least: This site's minimum count of people.
        sizes: The number of training samples of every party by name, in the order of their ids.
        by_party: Whether the parties' scores are shared at all.
        classifies: Whether a party's score is its accuracy, rather than its loss.
        history: The file in which this site notes what it has shared. None on a rank without parties.
    """

    transport: Transport
    ledger: Ledger
    masking: Masking
    add_histogram: Sum
    least: int
    sizes: Mapping[str, int]
    by_party: bool
    classifies: bool
    history: Path | None
    _withheld: Mapping[str, str] = field(default_factory=dict, init=False)

    def final_scores(self, scores: Scores) -> Scores:
        if scores.repeated:
            reason = "all scores: the round was first evaluated with other sites, whose totals are shown"
            self._withheld = dict.fromkeys(self.sizes if self.by_party else (), reason)
            return replace(scores, withheld_by_party=self._withheld or None)

        local = scores.local
        assert local is not None, "a run with data.local keeps local scores"

        # Each site says whether it may share at all, and why any of its parties may not.
        parties = local.parties if self.by_party else ()
        allowed = self._count_end(local)
        sites = self._allgather([allowed, {party.name: self._refusal(party, allowed) for party in parties}])
        refusals = self._by_name([site_refusals for _, site_refusals in sites])

        # The exact AUROC needs the histograms of all sites.
        if scores.told:
            target_scores = scores_by_target(local.targets, scores.told)
        else:
            target_scores = [{} for _ in local.targets]
        if all(allowed for allowed, _ in sites):
            self._make_exact(target_scores, local)

        # The parties that have not refused send their scores.
        hidden = self._hidden_by_subtraction(refusals, parties)
        local_entries = {
            party.name: self._shared(party, local, hidden) for party in parties if not refusals[party.name]
        }
        shared = self._by_name(self._allgather(local_entries))

        add_party_areas(target_scores, {name: entry["areas"] for name, entry in shared.items()})
        by_party = {name: entry["score"] for name, entry in shared.items() if entry["score"] is not None}
        reasons = {name: refusal or shared[name]["withheld"] for name, refusal in refusals.items()}
        self._withheld = {name: reason for name, reason in reasons.items() if reason}
        return replace(
            scores,
            party_accuracy=spread_of(np.array([*by_party.values()])) if self.classifies else None,
            by_party=by_party or None,
            told=target_record(local.targets, target_scores) or None,
            withheld_by_party=self._withheld or None,
        )

    def summary(self) -> Mapping[str, str]:
        return {"withheld scores": f"{few([*self._withheld])}: see the report"} if self._withheld else {}

    def _allgather(self, value: object) -> list[Any]:
        return allgather_site_scores(self.transport, self.ledger, value)

    def _by_name(self, sites: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Join the sites' entries for their parties, in the order of the parties' ids."""
        entries = {name: entry for site in sites for name, entry in site.items()}
        return {name: entries[name] for name in self.sizes if name in entries}

    def _count_end(self, local: LocalScores) -> bool:
        """Note this end before anything is sent, and return whether the site may still share its scores.

        An end that only repeats an earlier one, as when a finished run is resumed, is not counted again.
        """
        if self.history is None:
            return True
        party_scores = [(party.loss, party.accuracy, party.targets) for party in local.parties]
        digest = blake2b(repr(party_scores).encode())
        for rows in local.rows:
            digest.update((rows.bins if isinstance(rows, BinaryRows) else rows).tobytes())
        ends = self.history.read_text(errors="replace").split() if self.history.exists() else []
        if digest.hexdigest() in ends:
            return True
        if len(ends) >= MOST_ENDS:
            _log.warning(
                f"warning: this site has shared its final scores {MOST_ENDS} times, and withholds them now. "
                f"Delete {self.history.name} in its run folder to allow it again."
            )
            return False
        replace_durably(self.history, "".join(f"{end}\n" for end in (*ends, digest.hexdigest())).encode())
        return True

    def _refusal(self, party: PartyScores, allowed: bool) -> str:
        """Return why a party shares no score at all, or an empty string."""
        if not allowed:
            return f"all scores: its site has already shared them at {MOST_ENDS} earlier ends of this run"
        if len(party.people) < self.least:
            return f"all scores: it is scored on fewer than {self.least} people (data.least)"
        return ""

    def _make_exact(self, scores_by_target: list[dict[str, Any]], local: LocalScores) -> None:
        """Replace each estimated AUROC by the exact one (collective)."""
        for index, (target, rows) in enumerate(zip(local.targets, local.rows, strict=True)):
            if isinstance(rows, BinaryRows) and "estimated" in scores_by_target[index]:
                histogram = self.add_histogram(rows.histogram().sum(0))
                scores_by_target[index] = self.masking.scores(target, rows, local.censuses[index], histogram)

    def _hidden_by_subtraction(self, refusals: Mapping[str, str], parties: Sequence[PartyScores]) -> set[str]:
        """Return the further parties that must withhold their accuracy or loss (collective).

        The total minus the shared scores is the score of all parties that withhold theirs. The smallest
        parties join those until they have the minimum count of people together.
        """
        refusing = {name for name, refusal in refusals.items() if refusal}
        hidden: set[str] = set()
        if not refusing or not self.masking.least:
            return hidden
        for name in sorted(refusals.keys() - refusing, key=lambda name: (self.sizes[name], name)):
            codes = [party.people for party in parties if party.name in refusing | hidden]
            people = len(np.unique(np.concatenate(codes))) if codes else 0
            # Each site adds at most the minimum count, which is all that the comparison needs.
            if self.masking.add(np.array([min(people, self.masking.least)]))[0] >= self.masking.least:
                break
            hidden.add(name)
        return hidden

    def _shared(self, party: PartyScores, local: LocalScores, hidden: set[str]) -> dict[str, Any]:
        """Return all that a party with enough people sends."""
        score = party.accuracy if self.classifies else party.loss
        reasons = []
        if party.name in hidden:
            score = None
            reasons.append(
                f"the {'accuracy' if self.classifies else 'loss'}: subtracting it from the total would "
                "reveal that of a party with too few people"
            )
        counted = zip(local.targets, party.censuses, strict=True)
        withheld_targets = [
            target.name for target, census in counted if target.positive and census.rarer_class < self.least
        ]
        if withheld_targets:
            reasons.append(
                f"the AUROC: it has fewer than {self.least} people in one class of "
                f"{', '.join(withheld_targets)} (data.least)"
            )
        areas = zip(local.targets, areas_of(party.targets), strict=True)
        return {
            "score": score,
            "areas": [None if target.name in withheld_targets else area for target, area in areas],
            "withheld": "; ".join(reasons),
        }
