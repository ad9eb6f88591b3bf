"""The state registry: the single list of everything that a run carries from one round to the next.

Each stateful component registers once, under the prefix of its tensor names in a checkpoint. Saving,
restoring onto the right devices, and the rollback of parties whose update did not count all read this list.
So does the privacy accountant, because state that parties carry can reveal who was drawn.

State is either *shared* (identical on every rank) or belongs to a *party* hosted on this rank. A tensor that
exists before the first round is restored in place and so keeps its device. Any other tensor goes where its
component's :class:`Placement` puts it. On the CPU such a tensor is adopted without a copy. Lazy
tensors (:mod:`hpc_fl.checkpoint.lazy`) are read one at a time, and in chunks when they are restored in place.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from typing import Final

import torch
from torch import Tensor

from hpc_fl.checkpoint.lazy import copy_into, materialize
from hpc_fl.core.state import (
    PartyStates,
    State,
    flatten_party_states,
    flatten_state,
    party_substates,
    substate,
)
from hpc_fl.engine.rounds.rollback import PartyStateRollback
from hpc_fl.errors import CheckpointError

_ON_HOST: Final = "_on_host."


@dataclass(frozen=True)
class RoundState:
    """The tensors that the next round depends on.

    Attributes:
        shared: Tensors by name that are identical on every rank. ``params`` (n,) is the global model.
        parties: Tensors by party id and name, for the parties hosted on this rank.
    """

    shared: Mapping[str, Tensor]
    parties: PartyStates = field(default_factory=dict)


@dataclass(frozen=True)
class Placement:
    """The rule that assigns a device to each restored tensor of one component.

    Attributes:
        move: Takes a tensor's name within the component and the tensor, and returns the tensor on its device.
            The default leaves tensors unchanged, for components that copy or move them by themselves.
        host: :mod:`fnmatch` patterns of the names that stay in host memory.
        detect_host: Whether a checkpoint marks the other tensors that are found in host memory, so that they
            stay there too. This serves user code on a GPU that does not declare its host state.
    """

    move: Callable[[str, Tensor], Tensor] = lambda _, tensor: tensor
    host: Sequence[str] = ()
    detect_host: bool = False

    def mark(self, state: State) -> dict[str, Tensor]:
        """Return ``state`` for saving, with a scalar marker for each undeclared host tensor."""
        marked = dict(state)
        if self.detect_host:
            names = [name for name, tensor in state.items() if tensor.is_cpu and not self._declares(name)]
            marked |= {_ON_HOST + name: torch.ones((), dtype=torch.uint8) for name in names}
        return marked

    def apply(self, state: State, existing: State | None = None) -> dict[str, Tensor]:
        """Return the tensors of ``state`` on their devices, reusing the memory of those in ``existing``."""
        placed = {}
        for name, tensor in state.items():
            if existing is not None and name in existing:
                placed[name] = copy_into(existing[name], tensor)
            elif self._declares(name) or _ON_HOST + name in state:
                placed[name] = materialize(tensor).cpu()
            elif not name.startswith(_ON_HOST):  # The markers themselves are dropped.
                placed[name] = self.move(name, materialize(tensor))
        return placed

    def _declares(self, name: str) -> bool:
        return any(fnmatchcase(name, pattern) for pattern in self.host)


UNMOVED: Final = Placement()


@dataclass(frozen=True)
class _Entry[T]:
    """The functions that return and restore the state of one component."""

    save: Callable[[], T]
    load: Callable[[T], object]


class StateRegistry:
    """The stateful components of one rank.

    Components are saved and restored in a fixed order, so a component may communicate while it does so if
    every rank registers the same components. Registering a name twice raises ValueError.

    Attributes:
        rollback: Reverts the state registered with ``rollback=True`` for parties whose update did not count.
    """

    def __init__(self) -> None:
        self._tensors: dict[str, _Entry[Tensor]] = {}
        self._shared: dict[str, _Entry[State]] = {}
        self._parties: dict[str, _Entry[PartyStates]] = {}
        self._derived: set[str] = set()
        self._expected: set[str] = set()
        self.rollback = PartyStateRollback()

    def add_tensor(
        self,
        name: str,
        save: Callable[[], Tensor],
        load: Callable[[Tensor], object] | None = None,
        *,
        derived: bool = False,
    ) -> None:
        """Register a single shared tensor.

        Args:
            name: The tensor's name in a checkpoint.
            save: Returns the current tensor.
            load: Receives the restored tensor, which may be lazy. By default it is copied into ``save()``.
            derived: Whether the tensor is computed from other state, and the next round does not need it.
        """
        if derived:
            self._derived.add(name)
        _add(self._tensors, name, _Entry(save, load or (lambda tensor: copy_into(save(), tensor))))

    def add_shared(
        self,
        prefix: str,
        save: Callable[[], State],
        load: Callable[[State], object],
        placement: Placement = UNMOVED,
    ) -> None:
        """Register a component whose state is identical on every rank.

        Args:
            prefix: The prefix of the component's tensor names in a checkpoint.
            save: Returns the current tensors by name.
            load: Receives the restored tensors.
            placement: Assigns the restored tensors their devices.
        """
        entry = _Entry[State](lambda: placement.mark(save()), lambda state: load(placement.apply(state)))
        _add(self._shared, prefix, entry)

    def add_shared_dict(self, prefix: str, tensors: dict[str, Tensor], placement: Placement) -> None:
        """Register a dictionary of shared tensors. Entries that already exist are restored in place.

        Args:
            prefix: The prefix of the tensor names in a checkpoint.
            tensors: The live dictionary, to which its owner may add entries in any round.
            placement: Assigns devices to the restored entries that do not exist yet.
        """

        def load(state: State) -> None:
            tensors.update(placement.apply(state, tensors))

        _add(self._shared, prefix, _Entry[State](partial(placement.mark, tensors), load))

    def add_parties(
        self,
        prefix: str,
        save: Callable[[], PartyStates],
        load: Callable[[PartyStates], object],
        placement: Placement = UNMOVED,
        *,
        optional: bool = False,
    ) -> None:
        """Register a component that keeps state for each hosted party.

        Args:
            prefix: The prefix of the component's tensor names in a checkpoint.
            save: Returns the current tensors by party id and name.
            load: Receives the restored tensors of the parties that are now hosted on this rank.
            placement: Assigns the restored tensors their devices.
            optional: Whether the component is registered even in runs in which it stays empty.
        """
        if not optional:
            self._expected.add(prefix)
        entry = _Entry[PartyStates](
            lambda: _marked(save(), placement),
            lambda states: load({party: placement.apply(state) for party, state in states.items()}),
        )
        _add(self._parties, prefix, entry)

    def add_party_dict(
        self,
        prefix: str,
        states: PartyStates,
        placement: Placement = UNMOVED,
        *,
        in_place: bool = False,
        rollback: bool = False,
        optional: bool = False,
    ) -> None:
        """Register a dictionary of tensors by party id and name.

        Args:
            prefix: The prefix of the tensor names in a checkpoint.
            states: The live dictionary.
            placement: Assigns devices to the restored tensors that are not restored in place.
            in_place: Whether restoring writes into the existing tensors, all of which the checkpoint must
                hold. Otherwise it replaces the contents of ``states``.
            rollback: Whether a party's changes in a round are reverted unless its update counts.
            optional: Whether the dictionary is registered even in runs in which it stays empty.
        """

        def replace(restored: PartyStates) -> None:
            states.clear()
            states.update(restored)

        def overwrite(restored: PartyStates) -> None:
            for party, existing in states.items():
                state = restored.get(party, {})
                if missing := existing.keys() - state.keys():
                    raise _missing(f"{prefix}.{min(missing)} of party {party}")
                existing.update(placement.apply(state, existing))

        if in_place:
            _add(self._parties, prefix, _Entry(partial(_marked, states, placement), overwrite))
        else:
            self.add_parties(prefix, lambda: states, replace, placement, optional=optional)
        if rollback:
            self.rollback.track(states)

    def expect_party_state(self, prefix: str) -> None:
        """Declare that an optional component will hold state, so that this is known before any round."""
        self._expected.add(prefix)

    def party_components(self) -> list[str]:
        """Return the prefixes of the components that hold state of hosted parties, or are expected to."""
        holding = (prefix for prefix, entry in self._parties.items() if any(entry.save().values()))
        return sorted(self._expected.union(holding))

    def state(self, *, derived: bool = True) -> RoundState:
        """Return all registered state. The tensors are not copies, and are valid until the next round.

        Args:
            derived: Whether to compute the derived tensors too.
        """
        skipped = () if derived else self._derived
        shared = {name: entry.save() for name, entry in self._tensors.items() if name not in skipped}
        shared |= flatten_state({prefix: entry.save() for prefix, entry in self._shared.items()})
        return RoundState(shared, self.party_state())

    def party_state(self, only: Sequence[str] | None = None) -> PartyStates:
        """Return the parties' part of :meth:`state`, or ``only`` the components with these prefixes."""
        prefixes = [prefix for prefix in self._parties if only is None or prefix in only]
        return flatten_party_states({prefix: self._parties[prefix].save() for prefix in prefixes})

    def restore(self, state: RoundState) -> None:
        """Load every component from ``state``.

        Args:
            state: The result of :meth:`state`, on any device. Components may take ownership of its tensors.

        Raises:
            CheckpointError: If ``state`` lacks a tensor that the run needs.
        """
        for name, tensor in self._tensors.items():
            if name in state.shared:
                tensor.load(state.shared[name])
            elif name not in self._derived:
                raise _missing(name)
        for prefix, entry in self._shared.items():
            entry.load(substate(state.shared, prefix))
        self.restore_parties(state.parties)

    def restore_parties(self, states: PartyStates) -> None:
        """Load only the parties' state, from a result of :meth:`party_state`."""
        for prefix, entry in self._parties.items():
            entry.load(party_substates(states, prefix))


def _add[T](entries: dict[str, _Entry[T]], name: str, entry: _Entry[T]) -> None:
    if name in entries:
        raise ValueError(f"state {name!r} is already registered. Give each component a name of its own.")
    entries[name] = entry


def _marked(states: PartyStates, placement: Placement) -> PartyStates:
    return {party: placement.mark(state) for party, state in states.items()}


def _missing(name: str) -> CheckpointError:
    return CheckpointError(
        f"the checkpoint has no tensor {name}. Resume with the configuration and the code that wrote it."
    )
