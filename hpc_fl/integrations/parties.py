"""FedAvg or DiLoCo inside a framework's training loop: the part that Trainer and Lightning share.

A party is a group of ranks that trains with DDP, and its first rank is its leader. In a checkpoint, each rank
has a file with its buffers and its outer state. A leader's file adds the party's trained parameters
("trained") and the states of its optimisers, schedulers and scalers ("own").
"""

import re
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import torch
from torch import distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.utils._pytree import tree_map_only

from hpc_fl.errors import CheckpointError, ConfigError
from hpc_fl.integrations.mean_model import MeanModel
from hpc_fl.integrations.party_norms import norms_inside
from hpc_fl.integrations.rank_files import is_state, peek, save_state
from hpc_fl.models.state.preserve import digest_in_place
from hpc_fl.optimizers import DiLoCo, FedAvg, party_mesh
from hpc_fl.optimizers.diloco.words import describe_layout

_WRAPPERS: Final = re.compile(r"^(module\.|_orig_mod\.)+")
_STATE_KEYS: Final = {"step", "outer", "buffers"}
"""The entries that tell a rank's state from a user's file of the same name."""


def of_all_ranks(value: object, group: dist.ProcessGroup | None = None) -> list[Any]:
    """Return each rank's ``value`` (collective)."""
    gathered: list[Any] = [None] * dist.get_world_size(group)
    dist.all_gather_object(gathered, value, group)
    return gathered


class PartyTraining:
    """Runs ``method`` between parties that train with DDP inside, and saves and loads every party's state.

    Args:
        method: :class:`hpc_fl.optimizers.FedAvg`, where each party passes its own data set, or
            :class:`hpc_fl.optimizers.DiLoCo`, where all ranks divide one.
        every: The optimiser steps in a round. None is an epoch for FedAvg, and DiLoCo's default.
        ranks_per_party: As in :func:`hpc_fl.optimizers.party_mesh`. None makes each node one party.
        **options: The options of ``method``. FedAvg's ``weight`` defaults to the size of the party's data
            set.

    Attributes:
        outer: The FedAvg or DiLoCo of the latest training, or None before it.
        scored: The model that an evaluation has scored since the last step, if any.
    """

    def __init__(
        self,
        method: type[FedAvg | DiLoCo] = FedAvg,
        *,
        every: int | None = None,
        ranks_per_party: int | None = None,
        **options: Any,
    ) -> None:
        if method not in (FedAvg, DiLoCo):
            raise ConfigError(f"method: got {method!r}, expected FedAvg or DiLoCo of hpc_fl.optimizers")
        if every is not None and (not isinstance(every, int) or every < 1):
            raise ConfigError(f"every: got {every!r}, expected a number of steps from 1")
        self.method = method
        self.every = every
        self.has_own_data = method is FedAvg
        self._ranks_per_party = ranks_per_party
        self._options = options
        self.outer: FedAvg | DiLoCo | None = None
        self.scored: MeanModel | None = None
        self._mesh: DeviceMesh | None = None
        self._confined_norms = ExitStack()
        self._is_merged = False
        self._unmerged: dict[str, Any] | None = None
        """A host copy of the state from before the final merge, for the last checkpoint."""

    def connect(self, device: torch.device) -> dist.ProcessGroup:
        """Return the process group of this party. The first call is collective."""
        self._mesh = self._mesh or party_mesh(self._ranks_per_party, device=device.type)
        return self._mesh.get_group("inside")

    @property
    def parties(self) -> int:
        """The number of parties, once :meth:`connect` has been called."""
        assert self._mesh is not None
        return dist.get_world_size() // self._mesh.get_group("inside").size()

    def differ(self, *values: object) -> bool:
        """Return whether the ranks have different ``values`` (collective)."""
        return any(rank_values != values for rank_values in of_all_ranks(values))

    def begin(
        self, model: nn.Module, dataset: Any, party_objects: Sequence[Any], folder: Path | None, step: int
    ) -> None:
        """Start a training (collective).

        Args:
            model: The DDP wrapper.
            dataset: This party's data set.
            party_objects: The optimisers, schedulers and scalers, whose states differ between the parties.
            folder: The parties' files of the checkpoint that the framework has loaded, if any.
            step: The framework's step.
        """
        assert self._mesh is not None
        self.close()
        self._model = model
        self._party_objects = party_objects
        self._steps = 0
        # The names of the parameters that may differ between the parties. Freezing one does not remove it.
        self._trained = {name for name, param in model.named_parameters() if param.requires_grad}

        options = dict(self._options)
        if folder is not None:
            options["state"] = self._load(folder, step)
        if self.method is DiLoCo:
            if self.every:
                options["every"] = self.every
        elif "weight" not in options and options.get("topology") is None:
            if not hasattr(dataset, "__len__"):
                raise ConfigError("weight: the data set has no length. Pass this party's weight.")
            options["weight"] = len(dataset)
        self.outer = self.method(model, self._mesh["across"], **options)
        self._weight = float(options.get("weight", 1))

        if self.has_own_data:
            self._confined_norms.enter_context(norms_inside(model, self._mesh.get_group("inside")))

    def release_model(self) -> None:
        """Let the model's ``SyncBatchNorm`` layers span all ranks again."""
        self._confined_norms.close()

    def share(self) -> float:
        """Return this rank's weight in a mean over all ranks, once a training has begun (collective)."""
        return self._weight / float(sum(of_all_ranks(self._weight)))

    def load_mean(self) -> None:
        """Put the weighted mean of the parties' models into the model, for an evaluation (collective).

        :meth:`load_own` undoes this. Nothing is sent for the tensors that are equal on all ranks.
        """
        if self.outer is None or self._is_merged or self.parties == 1:
            return
        if self.scored is None or not self.scored.is_loaded:
            self.scored = None  # A callback may have changed the model since. This also frees the memory.
            self.scored = MeanModel(self._differing_tensors(), self.share())
        self.scored.load(mean=True)

    def load_own(self) -> None:
        """Put the party's own values back into the model."""
        if self.scored is not None:
            self.scored.load(mean=False)

    @contextmanager
    def holding(self, *, mean: bool) -> Iterator[None]:
        """Have the model hold the scored mean, if there is one, or else the party's values, for the block."""
        scored = self.scored
        was_loaded = scored is not None and scored.is_loaded
        if scored is not None:
            scored.load(mean)
        try:
            yield
        finally:
            if self.scored is not None:
                self.scored.load(was_loaded)

    def _differing_tensors(self) -> list[torch.Tensor]:
        """Return the parameters and saved buffers whose values differ between the ranks (collective)."""
        assert self.outer is not None
        changed = set().union(*of_all_ranks(self._trained | set(self.outer.changed_frozen())))
        saved = self._model.state_dict().keys()
        tensors: dict[str, torch.Tensor] = {
            name: param for name, param in self._model.named_parameters() if name in changed
        }
        tensors.update((name, buffer) for name, buffer in self._model.named_buffers() if name in saved)

        digests_by_rank = of_all_ranks({name: digest_in_place(tensor) for name, tensor in tensors.items()})
        differing = []
        for name in digests_by_rank[0]:
            digests = {rank_digests.get(name) for rank_digests in digests_by_rank}
            # A digest is (shape, dtype, checksum). Tensors of several shapes have no mean.
            layouts = {digest and digest[:2] for digest in digests}
            if len(digests) > 1 and len(layouts) == 1:
                differing.append(tensors[name])
        return differing

    def _forget_scored(self) -> None:
        self.load_own()
        self.scored = None

    def after_step(self, *, ends_epoch: bool) -> None:
        """Count a step of the optimiser, and end a round if one is due."""
        self._forget_scored()
        self._steps += 1
        self._is_merged = False
        self._unmerged = None
        self._trained.update(name for name, param in self._model.named_parameters() if param.requires_grad)
        if isinstance(self.outer, DiLoCo):
            self.outer.step()
        elif self.outer is not None:
            ends_round = self._steps % self.every == 0 if self.every else ends_epoch
            if ends_round:
                self.outer.round()

    def finish(self, *, before_checkpoint: bool = False) -> None:
        """Give all parties the same model, unless they have taken no step since the last call (collective).

        Args:
            before_checkpoint: Whether :meth:`save` still writes the state from before the merge, so that a
                longer training resumes as if it had not stopped. A later call without it frees that state.
        """
        if not before_checkpoint:
            self._unmerged = None
        if self.outer is None or self._is_merged:
            return
        self._forget_scored()
        if before_checkpoint:
            state = self._state(together=True)
            self._unmerged = tree_map_only(torch.Tensor, lambda tensor: tensor.to("cpu", copy=True), state)
        self.outer.finish()
        self._is_merged = True

    def close(self) -> None:
        """Free the latest training's resources (collective)."""
        self._forget_scored()
        self.release_model()
        outer = self.outer
        self.outer = None
        self._is_merged = False
        self._unmerged = None
        if outer is not None:
            outer.close()

    def _leader(self) -> int:
        assert self._mesh is not None
        return dist.get_global_rank(self._mesh.get_group("inside"), 0)

    def _state(self, *, together: bool) -> dict[str, Any]:
        """Return the part of this rank's file that a round changes."""
        assert self.outer is not None
        saved: dict[str, Any] = {"steps": self._steps, "outer": self.outer.state_dict()}
        saved["buffers"] = dict(self._model.named_buffers())

        is_leader = dist.get_rank() == self._leader()
        if is_leader:
            self._trained.update(self.outer.changed_frozen())
        if together:  # The framework's one model may hold values that only another party has changed.
            self._trained.update(*of_all_ranks(self._trained))
        if is_leader:
            parameters = self._model.named_parameters()
            saved["trained"] = {name: param.detach() for name, param in parameters if name in self._trained}
        return saved

    def save(self, folder: Path, step: int, *, together: bool = False) -> None:
        """Write this rank's file, collectively if ``together``. A party's first rank adds the optimiser."""
        folder.mkdir(parents=True, exist_ok=True)
        with self.holding(mean=False):
            saved = (self._unmerged or self._state(together=together)) | {"step": step}
            if dist.get_rank() == self._leader():
                saved["own"] = [stateful.state_dict() for stateful in self._party_objects]
            save_state(saved, folder / f"rank_{dist.get_rank()}.pt", _STATE_KEYS)

    def _check_layout(self, folder: Path, step: int) -> None:
        """Raise CheckpointError on all ranks if other parties have saved ``folder`` (collective)."""
        assert self._mesh is not None
        rank = dist.get_rank()
        world = dist.get_world_size()
        parties, size = self._mesh.shape

        # The last rank adds the files of any further ranks. Each rank may see only its node's files.
        local_flags = [_saved_as_leader(folder, rank, step)]
        while rank == world - 1 and local_flags[-1] is not None:
            local_flags.append(_saved_as_leader(folder, rank + len(local_flags), step))
        # For each saved rank: True for a leader, False for another rank, and None for a missing file.
        was_leader = [flag for rank_flags in of_all_ranks(local_flags) for flag in rank_flags]

        ranks = len(was_leader) - was_leader.count(None)
        leaders = was_leader.count(True)
        is_damaged = not leaders or ranks % leaders or None in was_leader[:ranks]  # The load reports that.
        if is_damaged or (leaders, ranks) == (parties, world):
            return

        message = (
            f"{folder} holds the states of {describe_layout([ranks // leaders] * leaders)}, but this run has "
            f"{describe_layout([size] * parties)}."
        )
        # DiLoCo can continue in another layout if every rank has a file, and every leader a leader's file.
        has_states = ranks >= world and all(was_leader[leader] for leader in self._mesh.mesh[:, 0].tolist())
        if self.method is not DiLoCo or not has_states:
            raise CheckpointError(
                f"{message} The folder cannot be loaded. Use the saved layout, or move the folder away to "
                "continue from the checkpoint's model alone."
            )
        warnings.warn(f"{message} The others' unsent work is dropped.", RuntimeWarning, stacklevel=2)

    @torch.no_grad()
    def _load(self, folder: Path, step: int) -> Any:
        """Load this party's model and optimisers, and return the state of ``outer``, if there is one."""
        if not self.differ(folder.is_dir()) and not folder.is_dir():
            warnings.warn(
                f"The checkpoint has no {folder.name}, so all parties continue from its one model and "
                "optimiser, with a new outer state.",
                RuntimeWarning,
                stacklevel=2,
            )
            return None
        self._check_layout(folder, step)

        fault = ""
        try:
            # This rank's file and its leader's. For a leader they are one file, which is read once.
            files = (folder / f"rank_{rank}.pt" for rank in dict.fromkeys((dist.get_rank(), self._leader())))
            loaded = [torch.load(file, "cpu", weights_only=True) for file in files]
            rank_state = loaded[0]
            leader_state = loaded[-1]
            if rank_state["step"] != step or "own" not in leader_state:
                fault = "it is of another step or of other parties"
        except Exception as error:  # torch.load raises whatever its unpickler meets.
            fault = f"{type(error).__name__}: {error}"
        # All ranks raise if any has a fault. The collective comes first, so that no rank skips it.
        if self.differ(not fault) or fault:
            raise CheckpointError(
                f"{folder} cannot be loaded ({fault or 'see another rank'}). Resume with the same ranks and "
                "parties, or delete that folder to start all parties from the checkpoint's one model."
            )

        if self.differ(sorted(leader_state["trained"])):
            warnings.warn(
                "Some parameters had changed in only some parties. The others resume with the values in the "
                "checkpoint's one model.",
                RuntimeWarning,
                stacklevel=2,
            )
        return self._restore(rank_state, leader_state)

    def _restore(self, rank_state: dict[str, Any], leader_state: dict[str, Any]) -> Any:
        """Apply the files of this rank and of its party's first rank, and return the state of ``outer``."""
        assert self._mesh is not None
        tensors = dict(self._model.named_parameters()) | dict(self._model.named_buffers())
        values = leader_state["trained"] | rank_state["buffers"]
        outer = rank_state["outer"]
        if values.keys() - tensors.keys():
            # Under srun, earlier releases had no DDP wrapper, and each rank saved as the first of its party.
            names = {_WRAPPERS.sub("", name): name for name in tensors}
            values = {names[_WRAPPERS.sub("", name)]: value for name, value in values.items()}
            rank = self._mesh.get_local_rank("inside")
            outer = {re.sub("_rank_0$", f"_rank_{rank}", key): value for key, value in outer.items()}

        for name, value in values.items():
            tensors[name].copy_(value)
        self._steps = rank_state["steps"]
        self._trained = self._trained | set(values)
        for stateful, state in zip(self._party_objects, leader_state["own"], strict=True):
            stateful.load_state_dict(state)
        return outer


def _saved_as_leader(folder: Path, rank: int, step: int) -> bool | None:
    """Return whether a rank was the first of its party, or None if it has no intact file of this step."""
    saved = peek(folder / f"rank_{rank}.pt")
    return "own" in saved if saved.get("step") == step else None


def remove_states(folder: Path) -> None:
    """Delete the ranks' files in ``folder``, and the folder too if it holds nothing else."""
    if folder.is_symlink():  # It leads to the states of another checkpoint.
        return
    states = [file for file in folder.glob("rank_*.pt") if re.fullmatch(r"rank_\d+", file.stem)]
    states = [file for file in states if is_state(file, _STATE_KEYS)]
    with suppress(OSError):
        for file in states:
            file.unlink()
        if states:
            folder.rmdir()
