"""Saves and restores a run's tensors, and returns its module, however the model is split."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

from torch import Tensor, nn

from hpc_fl.checkpoint import CheckpointStore, SeparateStores, Snapshot, require_writable
from hpc_fl.checkpoint.best_store import BestStore, Draft
from hpc_fl.checkpoint.download import Download
from hpc_fl.checkpoint.frozen import FROZEN, open_frozen
from hpc_fl.checkpoint.model_file import (
    FUNCTION_STATE,
    OWN_ON_SHARED_TEST,
    PARTY_MODEL_PREFIXES,
    PARTY_STATES,
    SHARES_NOTHING,
    TIED,
    is_of_party_model,
    without_tied,
)
from hpc_fl.checkpoint.model_ranges import PARAMS, exact_keys
from hpc_fl.checkpoint.pretrained import PretrainedFolder
from hpc_fl.checkpoint.split.remote import RemoteTensors
from hpc_fl.checkpoint.split.resharding import EARLY
from hpc_fl.checkpoint.split.split_state import SplitState
from hpc_fl.checkpoint.split.whole_module import first_names, host_tensors, whole_state
from hpc_fl.checkpoint.store import MODEL, party_tensors, read_manifest
from hpc_fl.checkpoint.tensor_file import open_tensors
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import CHECKPOINTS
from hpc_fl.config.modes import Mode
from hpc_fl.core.flat import tensors_of
from hpc_fl.core.slots import named_tensors, replace_tensors
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.core.telemetry.units import format_bytes
from hpc_fl.engine.assemble.context import RunContext
from hpc_fl.engine.plan.models.footprint import BEST_ROUND_ROOM
from hpc_fl.engine.rounds import Rounds, RoundState
from hpc_fl.engine.rounds.global_model import GlobalModelRounds
from hpc_fl.engine.saving.final_model import write_final_model
from hpc_fl.engine.saving.frozen_weights import FrozenWeights, frozen_keys
from hpc_fl.engine.saving.lent_model import lend_model
from hpc_fl.engine.saving.pretrained import LOAD_BY_HAND, describe_pretrained, is_pretrained
from hpc_fl.errors import HpcFlError, listed
from hpc_fl.models.deferred import gather_on_host
from hpc_fl.models.hub_kernels import disable_hub_kernels
from hpc_fl.parallel.capacity import spare_host_bytes
from hpc_fl.strategies.streams import split_into_fragments
from hpc_fl.training.evaluation.measure import evaluation_mode, loading_weights

_COPIED_BYTES: Final = 1 << 24
"""A best model of up to this size is copied on any device, without asking whether the host has room."""


class Checkpointer:
    """Moves tensors between a run and its checkpoints in chunks. Every rank must make the same calls.

    Args:
        context: The run's objects on this rank.
        rounds: The owner of the run's state.
        store: Where the checkpoints go.

    Attributes:
        module: The trained module, once :meth:`finish` has returned.
        best: The store of the best round.
    """

    def __init__(self, context: RunContext, rounds: Rounds, store: CheckpointStore | SeparateStores) -> None:
        self._context = context
        self._rounds = rounds
        self._store = store
        self._world = declare(context.world, CHECKPOINTS)
        self.module = context.model.module
        self.best = BestStore(store.root, store.near if isinstance(store, SeparateStores) else self._world)

        config = context.config
        fragmenter = (
            partial(split_into_fragments, fragments=config.strategy.options()["fragments"])
            if config.streams
            else None
        )
        self._split = SplitState(context.model, context.party, fragmenter)
        self._writes_parties = _writes_parties(context, store)
        # A model that is spread over ranks or devices is put together from its checkpoint file at the end.
        spread = context.party is not None or len(context.model.devices) > 1
        self._spread = context.stages is not None and any(allgather_json(self._world, spread))
        self._model_file: Path | None = None
        self._host_tensors: dict[str, Tensor] = {}

        strategy = getattr(rounds, "strategy", config.strategy.spec)
        # These runs end with another module than the one that they train.
        self._assembles = assembles = config.mode is Mode.VERTICAL or strategy.is_of_family("ensemble")
        self._frozen = FrozenWeights(context, {} if assembles else frozen_keys(context))
        self._has_stored_frozen = False
        self._has_lacked_room = False
        self._is_pretrained = not assembles and is_pretrained(context.model.module)

    def store_frozen(self) -> None:
        """Write the frozen weights that all checkpoints share, unless the folder has them.

        The loop does this before the first round, so that a checkpoint at the time limit is quick.
        """
        frozen = self._frozen
        model = self._context.model
        if frozen.file is not None and not self._has_stored_frozen:
            remote = RemoteTensors(self._context.party)
            state = whole_state(model.module, model.share, remote)
            tensors = {key: state[key] for key in frozen.stored}
            self._store.write_frozen(frozen.file, tensors, self._world, remote.turn)
            self._has_stored_frozen = True

    def write(self, round_: int, meta: dict[str, Any], *, is_best: bool = False, best: bool = False) -> Path:
        """Write a round's checkpoint, and return its folder.

        Args:
            round_: The number of completed rounds.
            meta: The metadata.
            is_best: Whether this round is the best, so that an earlier one in memory need not be written.
            best: Whether the checkpoint also stands for the best round.
        """
        if is_best:  # A write beside this one could prune the checkpoint's mark as the best.
            self.best.defer()
        else:  # The metadata name the best round, so a resume must find that round.
            self.best.flush()
        remote = RemoteTensors(self._context.party)
        state = self._rounds.state()
        snapshot = self._snapshot_for_files(round_, meta, state, remote)
        snapshot.model_starts = self._model_starts(state.shared[PARAMS], snapshot)
        folder = self._store.write(snapshot, self._world, best=best, turn=remote.turn)
        self.best.pause()  # Until here, a rank that fails may ask for the held round.
        if best:
            self.best.hold(None)
        self.best.prune()
        self._model_file = folder / MODEL if self._spread else None
        return folder

    def _model_starts(self, params: Tensor, snapshot: Snapshot) -> dict[str, int]:
        """Return the snapshot's ``model_starts``, given this rank's part of the loaded global model."""
        if self._assembles or PARAMS not in snapshot.tensors:
            return {}
        keys = exact_keys(self._context.model, params)
        if self._context.party is not None:
            for of_rank in allgather_json(self._context.party, keys):
                keys |= of_rank
        starts = {}
        start = 0
        for name, stop in self._layout["layout"]:
            if keys.get(name) in snapshot.model and stop > start:
                starts[keys[name]] = start
            start = stop
        return starts

    def write_best(self, round_: int, meta: dict[str, Any], *, is_evaluated: bool, at_once: bool) -> None:
        """Keep what an export needs of the round, if possible in host memory until its write is due.

        Args:
            round_: The number of completed rounds.
            meta: The metadata.
            is_evaluated: Whether the round has just been evaluated exactly, and not only been restored.
            at_once: Whether the write starts now, because a checkpoint names this round as the best.
        """
        context = self._context
        remote = RemoteTensors(context.party)
        snapshot = self._snapshot_for_files(round_, meta, self._exported_state(is_evaluated), remote)
        snapshot.tensors = {}
        snapshot.model, snapshot.meta[TIED] = without_tied(snapshot.model, snapshot.meta["aliases"])
        if context.party is not None:  # No rank has the memory for the whole model.
            self.best.write(snapshot, remote.turn)
            return

        # A recovery cannot write an earlier round's model, which may have been held by the lost rank.
        # And a failed rank cannot ask for a round that is held for a folder which it does not see.
        can_hold = not (context.config.elastic.enabled or isinstance(self._store, SeparateStores))
        if can_hold and self.best.writes_model:
            can_hold = self._should_hold(snapshot)
        draft = self.best.collect(snapshot, remote.turn, can_hold=can_hold)
        if draft is None:
            return

        self.best.hold(None)  # The earlier round's memory is free for this one.
        if not can_hold or draft.folder is not None:
            self._start_without_holding(draft)
            return
        draft.copy_to_host()
        if at_once:
            self.best.start(draft)
        else:
            self.best.hold(draft)

    def _should_hold(self, snapshot: Snapshot) -> bool:
        """Return whether the snapshot is to wait in memory. Print one note if the host has no room."""
        nbytes = _nbytes(snapshot.model) + _nbytes(party_tensors(snapshot))
        needed = BEST_ROUND_ROOM * nbytes
        if nbytes <= _COPIED_BYTES:
            return True
        if self._context.model.device.type == "cpu":  # A copy saves no time there.
            return False
        if needed <= spare_host_bytes(self._context.world.local_size):
            return True
        if not self._has_lacked_room:
            self._has_lacked_room = True
            text = (
                f"note: the host has less than {format_bytes(needed)} to spare, so the best round's model is "
                "not kept in memory, and training may wait for the disk. Give the job more memory, or set "
                "checkpoint.best=false."
            )
            print_and_log(__name__, logging.INFO, text)
        return False

    def _start_without_holding(self, draft: Draft) -> None:
        """Write the draft now, and in the background if that takes no copy of a large model."""
        rounds = self._rounds
        snapshot = draft.snapshot
        if _nbytes(snapshot.model) <= _COPIED_BYTES:
            draft.copy_to_host()
            self.best.start(draft)
        elif isinstance(rounds, GlobalModelRounds) and not (self._assembles or self._spread):
            snapshot.pretrained = Download(snapshot.pretrained).result()
            snapshot.model = lend_model(snapshot.model, self._context.model, rounds.params)
            self.best.start(draft)
            rounds.reclaim_params = self._wait_for_best
        else:
            self.best.start(draft)
            self.best.wait()

    def _wait_for_best(self) -> None:
        with self._context.spans("checkpoint"):
            self.best.wait()

    def _exported_state(self, is_evaluated: bool) -> RoundState:
        """Return the global model, and the tensors of the parties' own models."""
        rounds = self._rounds
        further = (FUNCTION_STATE,) if PARTY_STATES in self._layout else ()
        if is_evaluated and self._context.config.mode is not Mode.VERTICAL:
            # The whole state would cost gossip another allreduce of the models.
            prefixes = (*PARTY_MODEL_PREFIXES, *further)
            state = RoundState({"params": rounds.params}, rounds.registry.party_state(prefixes))
        else:
            state = rounds.state()
        parties = {}
        for party, tensors in state.parties.items():
            needed = {
                name: tensor
                for name, tensor in tensors.items()
                if is_of_party_model(name) or name.partition(".")[0] in further or not rounds.whole
            }
            if needed:
                parties[party] = needed
        return RoundState({"params": state.shared["params"]}, parties)

    def _snapshot_for_files(
        self, round_: int, meta: dict[str, Any], state: RoundState, remote: RemoteTensors
    ) -> Snapshot:
        """Return :meth:`_lazy_snapshot` without the frozen weights, and with a pretrained model's files."""
        self.store_frozen()
        with self._context.buffers.attributes.hidden():  # A party may have changed model.config.
            snapshot = self._lazy_snapshot(round_, meta | self._frozen.meta(), state, remote)
            whole_model = snapshot.model
            snapshot.model = self._frozen.without(whole_model)
            if whole_model:
                snapshot.pretrained = self._pretrained_tensors(whole_model, set(snapshot.model))
        return snapshot

    def _pretrained_tensors(self, state: Mapping[str, Tensor], stored: set[str]) -> dict[str, Tensor]:
        """Return what ``export --format pretrained`` needs beside the ``stored`` keys of ``state``."""
        if not self._is_pretrained:
            return {}
        if self._frozen.file is not None:
            stored = stored | {*self._frozen.stored, *self._frozen.tied}
        return self._describe(state, stored).encode()

    def _describe(self, state: Mapping[str, Tensor], stored: set[str]) -> PretrainedFolder:
        try:
            folder = describe_pretrained(self._context.model.module, self._context.identity, state, stored)
            require_writable(folder.tensors)
        except Exception as error:  # The model is of use all the same.
            reason = str(error) if isinstance(error, HpcFlError) else repr(error)
            return PretrainedFolder(obstacle=f"{reason}. {LOAD_BY_HAND}")
        return folder

    def snapshot(self, round_: int, meta: dict[str, Any]) -> Snapshot:
        """Return a checkpoint's content and the frozen weights, with other ranks' tensors copied here."""
        remote = RemoteTensors(self._context.party)
        snapshot = self._lazy_snapshot(round_, meta, self._rounds.state(), remote)
        with remote.turn():
            return snapshot.materialized()

    def state(self, round_: int, meta: dict[str, Any]) -> Snapshot:
        """Return only what the next round depends on. The tensors are valid until then, and are no copies."""
        remote = RemoteTensors(self._context.party)
        state = self._rounds.registry.state(derived=False)
        shared = self._split.join(state.shared, remote)
        parties = self._split.join_parties(state.parties, remote)
        # Of the ranks that share a party, only the first returns the party's state.
        is_first = self._context.party is None or self._context.party.rank == 0
        with remote.turn():
            return Snapshot(round_, shared, parties if is_first else {}, meta | self._layout).materialized()

    @cached_property
    def _layout(self) -> dict[str, Any]:
        context = self._context
        layout = self._split.meta() | context.identity.meta()
        if context.shares_nothing:
            layout[SHARES_NOTHING] = True
        if context.shares_nothing or context.server is not None:
            layout[PARTY_STATES] = context.config.parties
        if context.config.evaluate.holdout and self._rounds.own_test is not None:
            layout[OWN_ON_SHARED_TEST] = self._rounds.own_test.shared
        return layout

    def _lazy_snapshot(
        self, round_: int, meta: dict[str, Any], state: RoundState, remote: RemoteTensors
    ) -> Snapshot:
        """Return a checkpoint's content. Other ranks' tensors in it can be read only in ``remote.turn()``."""
        module = self._global_module(state.shared["params"])
        # Tied tensors: each further name, and the first name of the same tensor.
        aliases = {key: name for key, name in first_names(module).items() if key != name}
        meta = meta | self._layout | {"aliases": aliases}
        shared = self._split.join(state.shared, remote)
        parties = self._split.join_parties(state.parties, remote)
        model = whole_state(module, self._context.model.share, remote) if self._rounds.whole else {}
        if not self._writes_parties:
            return Snapshot(round_, shared, meta=meta, model=model)
        return Snapshot(round_, shared, parties, meta, self._context.parties.store.party_ids, model)

    def _global_module(self, params: Tensor) -> nn.Module:
        """Return the module with ``params`` and the mean of the parties' local buffers."""
        model = self._context.model
        with evaluation_mode(model.module), loading_weights(model.module):  # Each layer keeps its mode.
            model.load(params)
            self._context.buffers.enter_mean(self._context.transport)
        model.share.gather()
        return self._rounds.module()

    def restore(self, snapshot: Snapshot, warn: Callable[[str], None]) -> None:
        """Read this rank's slices of ``snapshot``, and ``warn`` of what a change of the split affects."""
        lost = set[str]()  # ``select`` adds the names of the state that cannot follow a changed split.
        same_cuts = True
        # An older checkpoint does not record which rank had which layers, so its tensors must tell.
        if self._context.party is not None and "owners" not in snapshot.meta:
            fits = all(map(self._split.may_fit, snapshot.parties.values()))
            same_cuts = all(allgather_json(self._world, fits))
        select = partial(self._split.select, meta=snapshot.meta, lost=lost, same_cuts=same_cuts)
        shared = select(snapshot.tensors)
        parties = {party: select(state) for party, state in snapshot.parties.items()}
        self._rounds.restore(RoundState(shared, parties))
        if self._context.party is None and snapshot.meta.get("party_ranks", 1) == 1:
            return

        # The model is split now, or was when it was saved. Report what any rank could not take over.
        early = EARLY in shared and len(shared[EARLY]) > 0
        lost.discard("drift.watch")  # It affects no weight, and takes a new baseline.
        reports = allgather_json(self._world, (sorted(lost), early))
        changed = "the model is split over ranks differently than in the checkpoint"
        if names := sorted({name for lost_on_rank, _ in reports for name in lost_on_rank}):
            warn(f"{changed}, so this state is reset: {listed(names)}. parallel.cuts pins the split.")
        if any(early_on_rank for _, early_on_rank in reports):
            warn(f"{changed}, so the updates that were in flight are applied without their delay.")

    def finish(self, round_: int, meta: dict[str, Any]) -> None:
        """Make :attr:`module` the whole trained model; other ranks' layers are mapped from the checkpoint."""
        context = self._context
        if self._spread and self._model_file is None:  # a resumed run had no rounds left
            self._find_model_file(round_, meta)
        self.module = module = self._global_module(self._rounds.params)
        if self._model_file is not None:
            self._host_tensors = host_tensors(
                module, context.model.share, self._model_file, self._world, context.party, self._frozen_file
            )
            # Other ranks' layers are on the meta device here.
            absent = [name for name, tensor in named_tensors(module).items() if tensor.is_meta]
            replace_tensors(module, {name: self._host_tensors[name] for name in absent})

    def _find_model_file(self, round_: int, meta: dict[str, Any]) -> None:
        """Use the stored model if it is intact. Writing it again would also replace the stored state."""
        self._model_file = file = self._store.model_file(round_)
        stored = {} if file is None else read_manifest(file.parent).meta
        is_whole_again = FROZEN not in stored or stored[FROZEN] == self._frozen.meta().get(FROZEN)
        if not all(allgather_json(self._world, file is not None and is_whole_again)):
            self.write(round_, meta)

    @property
    def _frozen_file(self) -> Path | None:
        """The file of frozen weights, which is in the folder above the checkpoint of a split model."""
        file = self._model_file
        name = self._frozen.file
        return None if file is None or name is None else file.parent.parent / name

    def write_model(self, run_dir: Path) -> str:
        """Write the finished module into the run folder, with the files for ``from_pretrained``.

        A single rank may call this. The result is a notice for the user, or "".
        """
        if self._model_file is not None:
            state = open_frozen(self._model_file.parent, self._frozen.meta()) | open_tensors(self._model_file)
        else:
            state = tensors_of(self.module)
            if not self._context.config.checkpoint.frozen:
                state = self._frozen.without(state)
        folder = PretrainedFolder()
        if self._is_pretrained:
            folder = self._describe(tensors_of(self.module) | state, set(state))
        notice = write_final_model(run_dir, state, folder)
        if folder.obstacle and not notice:
            return f"warning: from_pretrained cannot load the run folder: {folder.obstacle}"
        return notice

    def release(self) -> None:
        """Detach :attr:`module` from the run. A module that was split is then on the CPU."""
        if self._host_tensors:
            gather_on_host(self.module, self._host_tensors)
        self._context.model.release()
        if self._spread:  # The Hub's kernels were fetched for a GPU.
            disable_hub_kernels(self.module)


def _nbytes(tensors: Mapping[str, Tensor]) -> int:
    return sum(tensor.numel() * tensor.element_size() for tensor in tensors.values())


def _writes_parties(context: RunContext, store: CheckpointStore | SeparateStores) -> bool:
    """Return whether this is its party's first rank on its file system, and so writes the party's state."""
    if context.party is None:
        return True
    earlier = set(allgather_json(context.party, context.world.rank)[: context.party.rank])
    if isinstance(store, SeparateStores):
        earlier &= set(store.neighbours(context.world))
    return not earlier
