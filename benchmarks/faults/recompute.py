"""Recomputes a run for a given history of memberships, without any of the recovery code.

Only the rounds themselves are shared with the run. A workload without error-feedback residuals gives the same
result on any number of ranks, so one rank computes all of it without interruption. Residuals belong to ranks,
so the other workloads run on as many threads as the run had ranks. A group, or generation, is the set of
workers between two changes of membership.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from benchmarks.faults.commits import Commit, Models, models_of
from hpc_fl.bench.processes import TIME_LIMIT
from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.config import Config
from hpc_fl.core.telemetry.spans import Spans
from hpc_fl.engine.assemble import make_rounds
from hpc_fl.engine.rounds import RoundState
from hpc_fl.engine.session.context import make_context

Trajectory = dict[int, Models]
"""The models by the number of completed rounds."""
_RESIDUALS: Final = "exchange."


@dataclass(frozen=True)
class Segment:
    """The rounds of one generation, which may be none.

    Attributes:
        members: The workers' names by rank.
        rounds: The rounds, numbered from 0.
        dropped: The members of the segment before whose residuals were lost.
    """

    members: tuple[str, ...]
    rounds: range
    dropped: tuple[str, ...] = ()


def segments_of(commits: Sequence[Commit], records: Sequence[Mapping[str, Any]]) -> list[Segment]:
    """Return the history of memberships that led to the last record.

    A group that trained no round has no record, but it regroups the residuals. The members are therefore
    taken from the commits. A residual counts as dropped only if the next record of metrics.jsonl says so.
    """
    openings: list[Commit] = []  # the first commit of each group
    for commit in sorted(commits, key=lambda commit: (commit.group, commit.round)):
        if not openings or commit.group != openings[-1].group:
            # A fallback to disk undoes the groups that began after its checkpoint.
            openings = [*(earlier for earlier in openings if earlier.round <= commit.round), commit]

    segments = []
    # A group trains until the next one opens. ``before`` opens the previous group, or is the first's own.
    ends = [*(opening.round for opening in openings[1:]), len(records)]
    for before, opening, end in zip([openings[0], *openings], openings, ends, strict=False):
        recovery = records[opening.round].get("recovery", {}) if opening.round < len(records) else {}
        stayed = opening.members if opening.launch == before.launch else ()  # A new launch reuses the names.
        # Believe the record only about workers that were in the previous group and have left.
        dropped = set(recovery.get("dropped_residuals", ())).intersection(before.members).difference(stayed)
        segments.append(Segment(opening.members, range(opening.round, end), tuple(dropped)))
    return segments


def recompute(config: Config, segments: Sequence[Segment]) -> Trajectory:
    """Return the initial models, and the models after each round of ``segments``."""
    # Threads share torch's global generator, so the initial model is drawn by a single rank.
    models, state = _compute(config, None, range(0), solo())
    if config.exchange.codec.name == "identity":
        return models | _compute(config, state, range(segments[-1].rounds.stop), solo())[0]

    # Each segment starts from the merged states of the previous one's workers, which are kept by name.
    states = {"": state}
    for segment in segments:
        compute = partial(_compute, config, _united(states, segment.dropped), segment.rounds)
        results = run_ranks(len(segment.members), compute, TIME_LIMIT)
        models |= results[0][0]  # rank 0's trajectory
        states = {name: state for name, (_, state) in zip(segment.members, results, strict=True)}
    return models


def _united(states: Mapping[str, RoundState], dropped: Sequence[str]) -> RoundState:
    """Return the state of all parties, without the residuals of the ``dropped`` workers."""
    parties = {
        party: {
            key: value
            for key, value in tensors.items()
            if not (name in dropped and key.startswith(_RESIDUALS))
        }
        for name, state in states.items()
        for party, tensors in state.parties.items()
    }
    return RoundState(next(iter(states.values())).shared, parties)


def _compute(
    config: Config, state: RoundState | None, numbers: range, transport: Transport
) -> tuple[Trajectory, RoundState]:
    """Run rounds from ``state``, and return their models and this rank's state. Every rank must call this."""
    rounds = make_rounds(make_context(config, transport, Spans(None)))
    if state is not None:
        rounds.restore(_copy(state, rounds.hosted))
    models = {numbers.start: _models(rounds.state())}
    for number in numbers:
        rounds.train_round(number)
        models[number + 1] = _models(rounds.state())
    last = _copy(rounds.state(), rounds.hosted)
    rounds.close()
    return models, last


def _models(state: RoundState) -> Models:
    party_tensors = {}
    for party, tensors in state.parties.items():
        for key, tensor in tensors.items():
            party_tensors[f"{party}/{key}"] = tensor
    return models_of(state.shared, party_tensors)


def _copy(state: RoundState, hosted: Sequence[int]) -> RoundState:
    """Return a copy of the shared state and that of the ``hosted`` parties."""
    parties = {
        party: {key: value.clone() for key, value in tensors.items()}
        for party, tensors in state.parties.items()
        if party in hosted
    }
    return RoundState({key: value.clone() for key, value in state.shared.items()}, parties)
