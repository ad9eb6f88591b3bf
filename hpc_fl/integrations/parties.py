"""FedAvg or DiLoCo inside a framework's training loop: the part that Trainer and Lightning share."""

import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from hpc_fl.errors import CheckpointError, ConfigError
from hpc_fl.optimizers import DiLoCo, FedAvg, party_mesh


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
        self.method, self.every, self.has_own_data = method, every, method is FedAvg
        self._ranks_per_party, self._options = ranks_per_party, options
        self.outer: FedAvg | DiLoCo | None = None
        self._mesh: DeviceMesh | None = None

    def connect(self, device: torch.device) -> dist.ProcessGroup:
        """Return the process group of this party. The first call is collective."""
        self._mesh = self._mesh or party_mesh(self._ranks_per_party, device=device.type)
        return self._mesh.get_group("inside")

    def differ(self, *values: object) -> bool:
        """Return whether the ranks have different ``values`` (collective)."""
        everyone: list[object] = [None] * dist.get_world_size()
        dist.all_gather_object(everyone, values)
        return any(one != values for one in everyone)

    def begin(
        self, model: nn.Module, dataset: Any, own: Sequence[Any], folder: Path | None, step: int
    ) -> None:
        """Start a training (collective).

        Args:
            model: The DDP wrapper.
            dataset: This party's data set.
            own: The optimisers, schedulers and scalers, whose states differ between the parties.
            folder: The parties' files of the checkpoint that the framework has loaded, if any.
            step: The framework's step.
        """
        assert self._mesh is not None
        self.close()
        self._model, self._own, self._steps, options = model, own, 0, dict(self._options)
        self._trained = {name for name, one in model.named_parameters() if one.requires_grad}
        if folder is not None:
            options["state"] = self._load(folder, step)
        if self.method is DiLoCo:
            options |= {"every": self.every} if self.every else {}
        elif "weight" not in options and options.get("topology") is None:
            if not hasattr(dataset, "__len__"):
                raise ConfigError("weight: the data set has no length. Pass this party's weight.")
            options["weight"] = len(dataset)
        self.outer = self.method(model, self._mesh["across"], **options)

    def after_step(self, *, ends_epoch: bool) -> None:
        """Count a step of the optimiser, and end a round if one is due."""
        self._steps += 1
        self._trained.update(name for name, one in self._model.named_parameters() if one.requires_grad)
        if isinstance(self.outer, DiLoCo):
            self.outer.step()
        elif self.outer is not None and (self._steps % self.every == 0 if self.every else ends_epoch):
            self.outer.round()

    def finish(self) -> None:
        """Give all parties the same model (collective)."""
        if self.outer is not None:
            self.outer.finish()

    def close(self) -> None:
        """Free the latest training's resources (collective)."""
        outer, self.outer = self.outer, None
        if outer is not None:
            outer.close()

    def _leader(self) -> int:
        assert self._mesh is not None
        return dist.get_global_rank(self._mesh.get_group("inside"), 0)

    def save(self, folder: Path, step: int) -> None:
        """Write this rank's file, without communication. Only a party's first rank writes its optimiser."""
        assert self.outer is not None
        saved: dict[str, Any] = {"step": step, "steps": self._steps, "outer": self.outer.state_dict()}
        saved["buffers"] = dict(self._model.named_buffers())
        if dist.get_rank() == self._leader():
            parameters = self._model.named_parameters()
            saved["trained"] = {name: one.detach() for name, one in parameters if name in self._trained}
            saved["own"] = [one.state_dict() for one in self._own]
        folder.mkdir(parents=True, exist_ok=True)
        torch.save(saved, folder / f"rank_{dist.get_rank()}.pt")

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
        fault = ""
        try:
            files = (folder / f"rank_{rank}.pt" for rank in dict.fromkeys((dist.get_rank(), self._leader())))
            loaded = [torch.load(file, "cpu", weights_only=True) for file in files]
            mine, leaders = loaded[0], loaded[-1]
            if mine["step"] != step or "own" not in leaders:
                fault = "it is of another step or of other parties"
        except Exception as error:  # torch.load raises whatever its unpickler meets.
            fault = f"{type(error).__name__}: {error}"
        if self.differ(not fault) or fault:
            raise CheckpointError(
                f"{folder} cannot be loaded ({fault or 'see another rank'}). Resume with the same ranks and "
                "parties, or delete that folder to start all parties from the checkpoint's one model."
            )
        tensors = dict(self._model.named_parameters()) | dict(self._model.named_buffers())
        for name, values in (leaders["trained"] | mine["buffers"]).items():
            tensors[name].copy_(values)
        self._steps, self._trained = mine["steps"], self._trained | set(leaders["trained"])
        for one, state in zip(self._own, leaders["own"], strict=True):
            one.load_state_dict(state)
        return mine["outer"]
