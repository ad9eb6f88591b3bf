"""Keeps a site's own scores, notes and warnings at that site, and writes its report."""

from __future__ import annotations

import time
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from hpc_fl.core.telemetry.events import Event, Notice, RoundFinished, RunFinished, RunStarted
from hpc_fl.core.telemetry.jsonl import JsonlSink
from hpc_fl.engine.agreement.base import OwnReport
from hpc_fl.engine.assemble import RunContext
from hpc_fl.engine.report import write_report
from hpc_fl.engine.rundir import SITE_FILE, RunDir
from hpc_fl.sites.scores.site_scores import site_file_name
from hpc_fl.training.evaluation.scores import Scores
from hpc_fl.training.evaluation.targets import target_record


class SiteReport(OwnReport):
    """Records each evaluation as this site sees it, and is a sink for this site's events. It sends nothing.

    Args:
        folder: The folder for the records and the page.
        context: The run's objects on this rank.
        after_round: The round after which a resumed run continues, or None for a new run.
    """

    def __init__(self, folder: Path, context: RunContext, after_round: int | None) -> None:
        self._folder = folder
        self._config = context.config
        store = context.parties.store
        self._names = [store.names[party] for party in store.party_ids]
        self._sink = JsonlSink(folder / SITE_FILE, after_round)
        self._scores: Scores | None = None

    def after_evaluation(self, scores: Scores) -> None:
        self._scores = scores

    on_interrupt = after_evaluation

    def final_scores(self, scores: Scores) -> Scores:
        self._scores = scores
        return scores

    def after_record(self, rounds_done: int, bytes_sent: Mapping[str, int]) -> None:
        scores = self._scores
        self._scores = None
        if scores is None:
            return
        record = {
            "round": rounds_done,
            "parties": self._party_scores(scores),
            "party_scores_on": scores.party_scores_on,
            "all_sites": scores.record(),
            "time": time.time(),
        }
        self._sink.handle(RoundFinished(rounds_done, self._config.rounds, record))

    def _party_scores(self, scores: Scores) -> dict[str, dict[str, Any]]:
        """Return the scores of this site's parties by name. Gossip and ensembles have only one for each."""
        if scores.local is None:
            key = "loss" if scores.accuracy is None else "accuracy"
            by_party = scores.by_party or {}
            return {name: {key: by_party[name]} for name in self._names if name in by_party}
        return {
            party.name: {"people": len(party.people), "loss": party.loss}
            | ({} if party.accuracy is None else {"accuracy": party.accuracy})
            | target_record(scores.local.targets, party.targets)
            for party in scores.local.parties
        }

    def handle(self, event: Event) -> None:
        """Store the start, the end and the notices of the run."""
        if isinstance(event, RunStarted | Notice | RunFinished):
            self._sink.handle(event)

    def close(self) -> None:
        """Close the files."""
        self._sink.close()

    def write(self) -> Path:
        """Write the page and return its path. Return the records' folder if there is to be no page."""
        # The lead's setting cannot know whether this site has the package.
        wanted = self._config.telemetry.report is not False and find_spec("matplotlib") is not None
        return write_report(self._folder) if wanted else self._folder


def make_site_report(
    folder: RunDir, context: RunContext, *, keeps_files: bool, after_round: int | None
) -> SiteReport | None:
    """Return this rank's report, or None if the rank is no site with data of its own.

    The report goes into ``folder`` if the rank ``keeps_files`` there and is not rank 0, whose folder holds
    the report of the whole run. Otherwise it goes into the subfolder ``sites/NAME``, as always in an elastic
    run, where any site can become rank 0.
    """
    name = site_file_name(context) if context.config.data.local else None
    if name is None or (context.party is not None and context.party.rank > 0):
        return None
    has_own_folder = keeps_files and context.world.rank > 0 and not context.config.elastic.enabled
    return SiteReport(folder.path if has_own_folder else folder.path / "sites" / name, context, after_round)
