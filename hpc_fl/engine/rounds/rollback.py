"""Rollback of the state that a party changed in a round in which its update did not count."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from hpc_fl.checkpoint.download import Download
from hpc_fl.core.state import PartyStates, State
from hpc_fl.training.executor import StepHook
from hpc_fl.training.hooks import chain_hooks


class HostBackup:
    """Keeps the tensors that parties had before a round in pinned host memory, to save the GPU's.

    Args:
        states: The live dictionary.
        from_host: Puts a party's tensors back on their devices.
        overlaps: Whether the download runs beside the training, which must then call :meth:`release`.
    """

    def __init__(
        self, states: PartyStates, from_host: Callable[[State], dict[str, Tensor]], *, overlaps: bool
    ) -> None:
        self._states = states
        self._from_host = from_host
        self._overlaps = overlaps
        self._before: dict[int, Download] = {}

    def begin(self, parties: Sequence[int]) -> None:
        """Start downloading the current tensors of these parties."""
        self.release()
        for party in self._states.keys() & parties:
            self._before[party] = Download(self._states[party], overlaps=self._overlaps)
        if not self._overlaps:
            self.release()

    def release(self) -> None:
        """Queue all further work on the GPU behind the downloads, so that it may write the tensors."""
        for download in self._before.values():
            download.release()

    def end(self, parties: Sequence[int], counted: Container[int]) -> None:
        """Revert the state of the parties that are not in ``counted``, and free the copies."""
        self.release()
        for party in parties:
            download = self._before.pop(party, None)
            if party in counted:
                continue
            if download is None:  # The party had no state before the round.
                self._states.pop(party, None)
            else:
                self._states[party] = {}  # This makes room on the GPU.
                self._states[party] = self._from_host(download.result())


class PartyStateRollback:
    """Commits or reverts the state of hosted parties, such as local buffers and control variates.

    A round calls :meth:`begin` before the parties train, :meth:`writes` before a strategy may change their
    tensors in place, and :meth:`end` once it knows whose updates count. The previous tensors stay in memory
    until then. Nothing is copied for stateless parties.
    """

    def __init__(self) -> None:
        # For each tracked dictionary: the live states, and those from before the round.
        self._tracked: list[tuple[PartyStates, PartyStates]] = []
        self._replaced: list[tuple[PartyStates, PartyStates]] = []
        self._on_host: list[HostBackup] = []

    def track(self, states: PartyStates) -> None:
        """Include a live dictionary of party states."""
        self._tracked.append((states, {}))

    def track_replaced(self, states: dict[int, dict[Any, Any]]) -> None:
        """Include a live dictionary of any values by party, which no strategy changes in place."""
        self._replaced.append((states, {}))

    def track_on_host(self, backup: HostBackup) -> None:
        """Include party states whose earlier tensors wait in host memory."""
        self._on_host.append(backup)

    def begin(self, parties: Sequence[int]) -> None:
        """Remember the current tensors of these parties. Only those that wait on the host are copied."""
        for states, before in (*self._tracked, *self._replaced):
            for party in states.keys() & parties:
                before[party] = dict(states[party])
        for backup in self._on_host:
            backup.begin(parties)

    def writes(self, parties: Sequence[int]) -> None:
        """Replace the remembered tensors that these parties still hold by copies, which they may change."""
        for states, before in self._tracked:
            if before:
                for party in parties:
                    current = states.get(party, {})
                    for name, tensor in before.get(party, {}).items():
                        if current.get(name) is tensor:
                            current[name] = tensor.clone()

    def end(self, parties: Sequence[int], counted: Container[int]) -> None:
        """Revert the state of the parties that are not in ``counted``, and commit that of the others."""
        for states, before in (*self._tracked, *self._replaced):
            if states or before:
                for party in parties:
                    previous: dict[str, Tensor] | None = before.pop(party, None)
                    if party in counted:
                        continue
                    if previous is None:  # The party had no state before the round.
                        states.pop(party, None)
                    else:
                        current = states.setdefault(party, {})
                        current.clear()
                        current.update(previous)
        for backup in self._on_host:
            backup.end(parties, counted)

    def guard(self, hook: StepHook | None) -> StepHook | None:
        """Wrap a strategy's hook so that the hook may change party state in place."""
        return None if hook is None else chain_hooks([_CopyOnStart(self), hook])


@dataclass(frozen=True)
class _CopyOnStart(StepHook):
    rollback: PartyStateRollback

    def start(self, party_ids: Sequence[int], received: Tensor) -> None:
        self.rollback.writes(party_ids)
