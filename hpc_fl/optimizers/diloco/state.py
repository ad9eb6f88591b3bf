"""The entries of DiLoCo's saved state, and the checks that all ranks make before any of them loads it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from math import prod
from typing import Final

from torch import Tensor

from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.state import substate
from hpc_fl.errors import CheckpointError
from hpc_fl.optimizers.diloco.across_islands import AcrossIslands, digest
from hpc_fl.optimizers.diloco.island import Island
from hpc_fl.optimizers.diloco.local_shard import LocalShard
from hpc_fl.optimizers.diloco.local_work import LocalWork
from hpc_fl.optimizers.diloco.trained_parameters import saved_parameters
from hpc_fl.optimizers.saved_state import (
    absence_faults,
    damage_message,
    is_count,
    reduction_faults,
    tensor_faults,
)

STEPS: Final = "steps"
SHARD: Final = "shard"
"""The :func:`shard_identity` of the rank that saved the state."""
KEPT: Final = "kept"
"""The prefix of the codecs' state, such as the error-feedback residuals."""
KEPT_COUNT: Final = "kept_count"
PARAMETERS: Final = "parameters"
"""The table of :meth:`TrainingWatch.state`."""
LOCAL_WORK: Final = "local_work"
CHANGED_BUFFERS: Final = "changed_buffers"
LOADED: Final = "loaded"
"""The weights of :class:`Start`, in a state from before the islands have compared them."""
ASSIGNED: Final = "assigned"
"""DiLoCo's adjustable options (3, 4): the constructor's, those in use, and the attributes' latest values."""
UNSENT: Final = "unsent"
"""The number of a fragment whose ``update`` is this island's own, and whether the island contributes it."""
MODEL_ALONE: Final = "To continue from the model alone, load one saved model on all ranks, and no state."


def shard_identity(shard: LocalShard, island: Island, names: Sequence[str]) -> int:
    """Return a hash of the named parameters' shapes, and of the part of them that this rank holds."""
    return digest((digest(shard.whole_shapes(names)), digest(shard.placements(names)), island.shard))


def check_state(
    state: Mapping[str, Tensor],
    shard: LocalShard,
    across: AcrossIslands,
    fragments: int,
    vectors: Sequence[str],
) -> tuple[Mapping[str, Tensor], list[str]]:
    """Check that the ranks' saved states are intact and fit the model. Every rank must call this.

    Args:
        state: This rank's saved state.
        shard: This rank's part of the model.
        across: The connection to the other islands.
        fragments: The number of fragments.
        vectors: The entries that have the length of the shard.

    Returns:
        The entries that this rank loads, and the names of the parameters that were synchronised.

    Raises:
        CheckpointError: On all ranks, if any state is damaged or does not fit, or if their steps differ.
    """
    island = across.island
    words = shard.words
    require_intact_on_all(across, tensor_faults(state))
    # A replica that does not lead needs only the schedule. It empties the vectors, and drops the entries of
    # the codecs and the guards, whose names have a dot.
    if not island.leads:
        state = {
            name: tensor[:0] if name in vectors else tensor
            for name, tensor in state.items()
            if "." not in name
        }
    require_intact_on_all(across, _schedule_faults(state, vectors))

    steps = int(state[STEPS])
    names = saved_parameters(shard, state.get(PARAMETERS))
    fits = (
        names is not None and len(state["due"]) == fragments and _fits(state, shard, island, names, vectors)
    )
    # The maximum of -steps gives the earliest step of any rank.
    misfit, last, negated_first = across.max(int(not fits), steps, -steps)
    if misfit or names is None:
        model_numel = sum(map(prod, shard.whole_shapes(names or shard.parameters)))
        [largest_shard] = across.max(state["params"].numel())
        saved_shards = ceil_div(model_numel, largest_shard or model_numel or 1)
        shards = prod(group.size() for group in island.shard_groups)
        raise CheckpointError(
            f"{words.name}: this is the state of another model, or of other fragments, or of another rank of "
            f"the {words.island}. Its size suggests that the number of ranks that shard the model was "
            f"{saved_shards}, and in this run it is {shards}. Load on each rank the state that it saved, "
            f"with the same model, options and ranks per {words.island}. {MODEL_ALONE}"
        )
    if last != -negated_first:
        raise CheckpointError(
            f"{words.name}: the ranks have states of steps {-negated_first} to {last}. Load one checkpoint."
        )

    lengths = [shard.numel(part) for part in shard.padded_fragments(fragments, names)]
    require_intact_on_all(across, _residual_faults(state, island, lengths))
    return state, names


def require_intact_on_all(across: AcrossIslands, faults: Iterator[str]) -> None:
    """Raise CheckpointError on all ranks if any has found a fault. Every rank must call this."""
    fault = next(faults, None)
    if across.max(int(fault is not None))[0]:
        fault = fault or "another rank names the fault in its own"
        raise CheckpointError(damage_message(across.island.words.name, fault))


def _schedule_faults(state: Mapping[str, Tensor], vectors: Sequence[str]) -> Iterator[str]:
    yield from absence_faults(state, [STEPS, "due", *vectors])
    for name in (STEPS, SHARD, KEPT_COUNT):
        if name in state and not is_count(state[name]):
            yield f"{name} is {state[name].tolist()!r:.60}, expected a number from 0"
    if state["due"].shape[1:] != (2,) or (state["due"] < 0).any():
        yield f"due is {state['due'].tolist()!r:.60}, expected a step and a weight for each fragment"
    if LOCAL_WORK in state and state[LOCAL_WORK].shape != (len(LocalWork()),):
        yield f"{LOCAL_WORK} is {state[LOCAL_WORK].tolist()!r:.60}, expected {len(LocalWork())} numbers"
    if ASSIGNED in state and state[ASSIGNED].shape != (3, 4):
        yield f"{ASSIGNED} has the shape {tuple(state[ASSIGNED].shape)}, expected (3, 4)"
    if LOADED in state and state["params"].numel() and state[LOADED].shape != state["params"].shape:
        yield f"{LOADED} has the shape {tuple(state[LOADED].shape)}, expected that of params"
    if UNSENT in state and not (
        state[UNSENT].shape == (2,) and is_count(state[UNSENT][0], 0, len(state["due"]) - 1)
    ):
        yield f"{UNSENT} is {state[UNSENT].tolist()!r:.60}, expected the number of a fragment and a flag"


def _fits(
    state: Mapping[str, Tensor],
    shard: LocalShard,
    island: Island,
    names: Sequence[str],
    vectors: Sequence[str],
) -> bool:
    identity = shard_identity(shard, island, names)
    n = shard.numel(names) if island.leads else 0
    saved_identity = int(state.get(SHARD, identity))  # earlier releases saved none
    return saved_identity == identity and all(state[name].shape == (n,) for name in vectors)


def _residual_faults(state: Mapping[str, Tensor], island: Island, lengths: Sequence[int]) -> Iterator[str]:
    present = len(substate(state, KEPT))
    # Earlier releases saved no count, and an elastic run saves neither a count nor residuals.
    if island.leads and present < (saved := int(state.get(KEPT_COUNT, 0))):
        yield f"{saved - present} of the {saved} residual entries, named {KEPT}.*, are missing"
    for number, n in enumerate(lengths):
        prefix = f"{KEPT}.{number}.update"
        yield from reduction_faults(substate(state, prefix), n, f"{prefix}.")
