"""The properties that a run must have after any faults, as functions of what was observed.

A commit is one worker's report of a completed round. A group is the set of workers between two changes of
membership, and is identified by (launch, generation).
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import median
from typing import Any, Final

import numpy as np

from benchmarks.faults.commits import Commit, Models
from benchmarks.faults.forks import Usage
from benchmarks.faults.recompute import Segment, Trajectory

TOLERANCE: Final = 1e-3
"""The largest accepted :func:`model_error`. Rounding gives about 1e-5, and one wrong residual over 0.1."""
ALLOWED_GROWTH: Final = Usage(descriptors=3, threads=1, megabytes=8.0)
"""The largest accepted :func:`growth`. A worker that becomes rank 0 opens files and renews the lock."""


def model_error(commits: Sequence[Commit], expected: Trajectory) -> float:
    """Return the largest error of any committed parameter, relative to the median change of a round.

    The result is infinite if a model is not finite, or belongs to a round that ``expected`` lacks.
    """
    median_change = median(
        _distance(expected[after], expected[before]) for before, after in pairwise(sorted(expected))
    )
    largest_error = max(_distance(commit.models, expected.get(commit.round, {})) for commit in commits)
    return largest_error / median_change


def _distance(models: Models, others: Models) -> float:
    """Return the largest difference of any element, or infinity if a model is missing or not finite."""
    largest = np.max([np.abs(model - others.get(name, np.inf)).max() for name, model in models.items()])
    return float(largest) if np.isfinite(largest) else np.inf


def disagreements(commits: Sequence[Commit]) -> set[int]:
    """Return the rounds for which the ranks of one group committed models that differ in any bit."""
    copies = defaultdict[tuple[int, object, str], set[bytes]](set)
    for commit in commits:
        for name, model in commit.models.items():
            copies[commit.round, commit.group, name].add(model.tobytes())
    return {round_ for (round_, _, _), different in copies.items() if len(different) > 1}


def repeated_rounds(commits: Sequence[Commit]) -> set[int]:
    """Return the rounds that were trained and committed more than once, which a lost round always is."""
    by_round = defaultdict[int, list[Commit]](list)
    for commit in commits:
        if not commit.restored:
            by_round[commit.round].append(commit)

    # A round was repeated if several groups committed it, or if a rank committed it twice.
    return {
        round_
        for round_, seen in by_round.items()
        if len({commit.group for commit in seen}) > 1 or len({commit.rank for commit in seen}) < len(seen)
    }


def misrecorded_rounds(commits: Sequence[Commit], records: Sequence[Mapping[str, Any]]) -> set[int]:
    """Return the rounds that lack exactly one record, in order, with the members that last committed them."""
    # Of several groups that trained a round, the newest overwrites the others.
    oldest_first = sorted(commits, key=lambda commit: commit.group)
    members = {commit.round: commit.members for commit in oldest_first if not commit.restored}

    # The rounds after the last record have none.
    wrong = set(range(len(records) + 1, max(members) + 1))
    for round_, record in enumerate(records, 1):
        recorded = tuple(record["members"])
        if record["round"] != round_ or members.get(round_, recorded) != recorded:
            wrong.add(round_)
    return wrong


def minority_generations(commits: Sequence[Commit]) -> set[tuple[int, int]]:
    """Return the (launch, generation) of each group that committed with under half of the group before it."""
    groups = sorted({(commit.group, commit.members) for commit in commits})
    return {
        group
        for (previous_group, previous_members), (group, members) in pairwise(groups)
        if previous_group[0] == group[0]  # the same launch
        and 2 * len(set(previous_members) & set(members)) < len(previous_members)
    }


def needless_drops(segments: Sequence[Segment], records: Sequence[Mapping[str, Any]]) -> set[int]:
    """Return the rounds whose record names the dropped residual of a worker that had not left the group."""
    # Segments number their rounds from 0, and records from 1.
    left = {(segment.rounds.start + 1, name) for segment in segments for name in segment.dropped}
    return {
        record["round"]
        for record in records
        for name in record.get("recovery", {}).get("dropped_residuals", ())
        if (record["round"], name) not in left
    }


def growth(samples: Sequence[Usage]) -> Usage:
    """Return the least use of each resource in the last third of ``samples``, less its median in the first.

    A sample may include resources that are about to be freed, which the minimum ignores.
    """
    third = max(1, len(samples) // 3)
    grown = np.min(samples[-third:], axis=0) - np.median(samples[:third], axis=0)
    return Usage(*np.maximum(grown, 0).tolist())
