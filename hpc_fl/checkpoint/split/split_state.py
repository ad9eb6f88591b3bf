"""Converting between the state of a party's ranks and a checkpoint that any split of the model can resume.

==========================================  ==============================================================
state                                       stored as
==========================================  ==============================================================
a vector with an element per parameter      one vector in the unsplit model's order
``optimizer.INDEX.NAME``                    itself, with the parameter's index in the unsplit model
``buffer.NAME``, or equal on all ranks      itself
anything else                               ``NAME@RANK/RANKS``; :mod:`resharding` moves it to another split
==========================================  ==============================================================

Nothing is copied: the converted tensors are lazy.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from hashlib import sha256
from typing import Any, Final

from torch import Tensor

from hpc_fl.checkpoint.lazy import byte_chunks
from hpc_fl.checkpoint.split import unrecorded_split
from hpc_fl.checkpoint.split.rank_layout import RankLayout
from hpc_fl.checkpoint.split.remote import RemoteTensors
from hpc_fl.checkpoint.split.resharding import RECOMPUTED, ByRank, Fragmenter, Resharding
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import STATISTICS, FlatModel
from hpc_fl.core.state import PartyStates, State
from hpc_fl.errors import CheckpointError

_OPTIMIZER: Final = re.compile(r"optimizer\.(\d+)\.(.+)")
_OF_RANK: Final = re.compile(r"(.+)@(\d+)/\d+")  # NAME@RANK/RANKS
_BUFFER: Final = "buffer."


class SplitState:
    """Converts this rank's state to and from the stored form. Making one is collective over ``party``.

    Args:
        model: The part of the model that this rank trains.
        party: The ranks that share the model, or None if this rank has all of it.
        fragmenter: How a rank groups its parameters under Streaming DiLoCo, or None.
    """

    def __init__(self, model: FlatModel, party: Transport | None, fragmenter: Fragmenter | None) -> None:
        self._model = model
        self._party = party
        self._fragmenter = fragmenter
        self._rank = 0 if party is None else party.rank
        self._ranks = 1 if party is None else party.size
        # A flat vector covers the parameters, the averaged buffers (statistics), or both (values).
        self._parameters = RankLayout.gather(model, model.segments, party)
        self._statistics = RankLayout.gather(model, model.buffer_segments, party)
        self._values = RankLayout.gather(model, (*model.segments, *model.buffer_segments), party)
        # The index in the unsplit model of each of this rank's parameters.
        self._indices = [index for index, owner in enumerate(self._parameters.owners) if owner == self._rank]

    def meta(self) -> dict[str, Any]:
        """Describe the unsplit model's flat layout, and which rank trains each parameter."""
        return {
            "layout": [(segment.name, segment.stop) for segment in self._values.segments],
            "party_ranks": self._ranks,
            "owners": self._parameters.owners,
        }

    def join(self, state: State, remote: RemoteTensors) -> dict[str, Tensor]:
        """Return the stored form of the ranks' ``state``, to be read in a turn of ``remote`` (collective)."""
        if self._party is None:
            return dict(state)
        state = _renumbered(state, dict(enumerate(self._indices)))
        stored: dict[str, Tensor] = {}
        others: ByRank = {}
        for name, parts in remote.offer(state).items():
            if _of_one_tensor(name):
                stored[name] = parts[min(parts)]  # from the lowest rank that has it
                continue
            joins = [layout.join(parts) for layout in self._layouts(name)]
            if fitting := [whole for whole in joins if whole is not None]:
                stored[name] = fitting[0]
            else:
                others[name] = parts

        # Any other tensor is stored once if it is equal on all ranks, and otherwise for each rank.
        digests = allgather_json(
            self._party, {name: _digest(state[name]) for name in others if name in state}
        )
        for name, parts in others.items():
            if len({of_rank.get(name) for of_rank in digests}) == 1:
                stored[name] = state[name]
            else:
                stored |= {f"{name}@{rank}/{self._ranks}": part for rank, part in parts.items()}
        return stored

    def join_parties(self, states: PartyStates, remote: RemoteTensors) -> PartyStates:
        """Apply :meth:`join` to every party of which any of the ranks has state (collective)."""
        ids = [list(states)] if self._party is None else allgather_json(self._party, list(states))
        return {party: self.join(states.get(party, {}), remote) for party in sorted(set().union(*ids))}

    def may_fit(self, stored: State) -> bool:
        """Return whether a party's state of format 3 may have been stored with this rank's present layers."""
        suffix = f"@{self._rank}/{self._ranks}"
        rank_state = {
            name.removesuffix(suffix): tensor for name, tensor in stored.items() if name.endswith(suffix)
        }
        # The places are equal on all ranks, so their names have no suffix.
        places = {name: tensor for name, tensor in stored.items() if name.endswith(".place")}
        return unrecorded_split.fits(rank_state | places, self._model.segments, self._fragmenter)

    def select(
        self, stored: State, meta: Mapping[str, Any], lost: set[str], *, same_cuts: bool
    ) -> dict[str, Tensor]:
        """Return this rank's part of a stored state.

        Args:
            stored: The shared state of a checkpoint, or that of one party.
            meta: The checkpoint's metadata.
            lost: Receives the names of the tensors that cannot be carried over to the present split.
            same_cuts: Whether to assume that each rank had its present layers, if the checkpoint does not
                record which rank had which.

        Raises:
            CheckpointError: If the checkpoint is that of another model.
        """
        ranks = meta.get("party_ranks", 1)
        if ranks == self._ranks == 1:
            return dict(stored)

        before = self._stored_layout(meta)
        whole, by_rank = self._classify(stored, ranks)
        if before is not None:
            same_cuts = before.owners == self._parameters.owners
        unchanged = same_cuts and ranks == self._ranks

        # The tensors of single ranks fit as they are only under the same split. Resharding removes those that
        # it converts from by_rank, and the remaining ones are lost.
        rank_state: dict[str, Tensor] = {}
        if unchanged:
            rank_state = {name: parts[self._rank] for name, parts in by_rank.items() if self._rank in parts}
        else:
            if before is not None:
                reshard = Resharding(before, self._parameters, self._rank, self._fragmenter)
                rank_state = reshard(whole, by_rank)
            lost.update(name for name in by_rank if not RECOMPUTED.fullmatch(name))
        rank_state = self._own_slices(whole) | rank_state

        if before is not None:
            return _renumbered(rank_state, {index: local for local, index in enumerate(self._indices)})
        # Before format 4, each rank numbered its optimiser state from 0.
        if unchanged:
            return rank_state
        lost.update(filter(_OPTIMIZER.fullmatch, rank_state))
        return _renumbered(rank_state, indices={})

    def _stored_layout(self, meta: Mapping[str, Any]) -> RankLayout | None:
        """Return the split that wrote a checkpoint, or None for ranks that did not record theirs."""
        segments = self._parameters.segments
        default_owners = [0] * len(segments) if meta.get("party_ranks", 1) == 1 else None
        owners = meta.get("owners", default_owners)
        if owners is not None and len(owners) != len(segments):
            raise CheckpointError(
                f"the checkpoint has {len(owners)} trainable tensors and the model has {len(segments)}. "
                "Resume with the model that wrote it."
            )
        return None if owners is None else RankLayout(segments, owners)

    def _classify(self, stored: State, ranks: int) -> tuple[dict[str, Tensor], ByRank]:
        """Separate the tensors that hold for any split from those of each rank of the stored split."""
        whole: dict[str, Tensor] = {}
        by_rank: ByRank = {}
        for name, tensor in stored.items():
            if match := _OF_RANK.fullmatch(name):
                by_rank.setdefault(match[1], {})[int(match[2])] = tensor
            elif name.startswith("exchange.") and not any(
                layout.fits(tensor) for layout in self._layouts(name)
            ):
                # It was stored once because it was equal on all ranks, but still depends on the split.
                by_rank[name] = dict.fromkeys(range(ranks), tensor)
            else:
                whole[name] = tensor
        return whole, by_rank

    def _own_slices(self, whole: State) -> dict[str, Tensor]:
        """Cut this rank's part out of each whole vector. Keep the rest, except other ranks' buffers."""
        slices = {}
        for name, tensor in whole.items():
            layout = next((layout for layout in self._layouts(name) if layout.fits(tensor)), None)
            if layout is not None:
                if self._rank in layout.local:
                    slices[name] = layout.select(tensor, self._rank)
            elif not name.startswith(_BUFFER) or self._model.share.holds(name.removeprefix(_BUFFER)):
                slices[name] = tensor
        return slices

    def _layouts(self, name: str) -> tuple[RankLayout, ...]:
        """Return the layouts that a tensor of this name may have; its length alone can be a coincidence."""
        if _of_one_tensor(name):
            return ()
        if STATISTICS in name:
            return self._parameters, self._values, self._statistics
        return self._parameters, self._values


def _of_one_tensor(name: str) -> bool:
    """Return whether the state belongs to a single parameter or buffer, and so to a single rank."""
    return name.startswith(_BUFFER) or _OPTIMIZER.fullmatch(name) is not None


def _renumbered(state: State, indices: Mapping[int, int]) -> dict[str, Tensor]:
    """Map the parameter indices in the names of optimiser state, omitting those not in ``indices``."""
    result = {}
    for name, tensor in state.items():
        if (match := _OPTIMIZER.fullmatch(name)) is None:
            result[name] = tensor
        elif (index := indices.get(int(match[1]))) is not None:
            result[f"optimizer.{index}.{match[2]}"] = tensor
    return result


def _digest(tensor: Tensor) -> str:
    digest = sha256(f"{tensor.dtype}{tensor.shape}".encode())
    for chunk in byte_chunks(tensor):
        digest.update(chunk)
    return digest.hexdigest()
