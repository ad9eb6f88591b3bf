"""Detection of exchanged gradients that the script clears without a step.

The part of such a gradient that the codec left out would otherwise enter later updates. A gradient is
*unapplied* from its exchange until its optimiser steps. If it is still there when the next backward pass
begins, the script accumulates. If it is gone, the script has discarded it.

A state that you save between a backward pass and its step has zero residuals, because a resumed run lacks
that gradient. Two cases are not detected:

- On a GPU, gradients are zeroed through ``.data``, or are zeroed in place and the optimiser then steps on the
  zeros.
- The script changes the weights itself before it clears the gradients. That counts as a step, except with 8,
  4 or 2 bits once a torch optimiser has stepped on the module.
"""

import warnings
import weakref
from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from hpc_fl.ddp.steps import observe_steps, parameters_of
from hpc_fl.optimizers.buckets.bucketing import is_nonzero
from hpc_fl.optimizers.dtensors import local_part

_WARN_AT: Final = 5
_WARN_SHARE: Final = 0.2
"""Rarer discards, such as skipped batches, leave error feedback at work in most steps."""
_SAMPLE: Final = 16


class DiscardDetector:
    """Finds the parameters whose exchanged gradients were discarded. All its methods are local.

    Once a torch optimiser has stepped on the module, only such steps apply gradients. Until then the script
    may be updating the parameters by hand, and any change of them counts as a step.

    Args:
        parameters: The parameters whose gradients are exchanged.

    Attributes:
        despite_updates: Whether gradients count as discarded even if the parameters have changed outside a
            step. Sharpness-aware minimisation does that in every step, and a sparse codec would never send
            most elements if its residuals were zeroed so often.
    """

    despite_updates = False

    def __init__(self, parameters: Collection[nn.Parameter]) -> None:
        self.parameters = parameters
        self._optimizers: dict[nn.Parameter, weakref.ref[Optimizer]] = {}
        self._unapplied: dict[nn.Parameter, int] = {}
        """The parameters with an unapplied gradient, and their versions at its exchange."""
        self._discarded: set[nn.Parameter] = set()
        self._gradients: dict[int, tuple[int, int]] = {}
        """The identity and version of each gradient on a GPU after the last exchange, by parameter id."""
        self._samples: list[Tensor] = []
        self._versions_show_steps = self._exchanging = self._warned = False
        self._task = self._exchanges = self._discards = 0
        self._handles = [
            param.register_hook(self.before_gradient)  # type: ignore[no-untyped-call]
            for param in parameters
            if param.requires_grad
        ]
        observe_steps(self)

    def begin(self) -> set[nn.Parameter]:
        """Start an exchange, and return the parameters whose gradients were discarded since the last one."""
        self.before_gradient()
        discarded = self._discarded
        self._discarded = set()
        self._exchanging = True
        return discarded

    def end(self, exchanged: Iterable[nn.Parameter]) -> None:
        """End an exchange that has put the gradients of ``exchanged`` into the residuals."""
        self._unapplied |= {param: param._version for param in exchanged}
        self._exchanging = False
        self._exchanges += 1
        # Samples of the weights are needed only to notice updates by hand that leave the versions unchanged.
        self._samples = [] if self._optimizers or self._versions_show_steps else self._sample()
        if self._unapplied and torch._C._current_graph_task_id() >= 0:
            # DDP writes the gradients in a callback that it has yet to queue. The second one follows that.
            queue = torch.autograd.Variable._execution_engine.queue_callback
            queue(lambda: queue(self._note_gradients))

    def lost(self) -> set[nn.Parameter]:
        """Return the parameters whose last gradients a run that resumes from now would never apply."""
        self._check()
        return self._discarded | {param for param in self._unapplied if param in self._optimizers}

    def forget(self) -> None:
        """Forget all earlier exchanges, because their residuals are being replaced."""
        self._unapplied = {}
        self._discarded = set()

    def before_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Note the optimiser of ``parameters``, and whether their gradients were cleared before its step."""
        self._optimizers |= dict.fromkeys(parameters, weakref.ref(optimizer))
        unapplied = [param for param in parameters if param in self._unapplied]
        if unapplied and not self._are_kept(unapplied, wait=False):
            self._settle(unapplied, by_hand=False)

    def after_step(self, optimizer: Optimizer, parameters: list[nn.Parameter]) -> None:
        """Note that the gradients of ``parameters`` are applied."""
        # A GradScaler calls a fused optimiser also after an overflow, which may be another module's.
        if (overflow := getattr(optimizer, "found_inf", None)) is not None:
            trainable = sum(param.requires_grad for param in parameters_of(optimizer))
            if trainable > len(parameters) and overflow:  # The step was skipped, so nothing is applied.
                return
        for parameter in parameters:
            self._unapplied.pop(parameter, None)

    def close(self) -> None:
        """Remove the hooks from the parameters."""
        for handle in self._handles:
            handle.remove()
        self.parameters = ()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def before_gradient(self, _: Tensor | None = None) -> None:
        """Check the gradients once per backward pass, before autograd adds to the first one."""
        if (
            self._unapplied
            and not self._exchanging
            and (task := torch._C._current_graph_task_id()) != self._task
        ):
            self._task = task
            self._check()

    def _check(self) -> None:
        """Settle the unapplied gradients of each optimiser if they have all been cleared."""
        groups: dict[Optimizer | None, list[nn.Parameter]] = defaultdict(list)
        for parameter in self._unapplied:
            optimizer_ref = self._optimizers.get(parameter)
            groups[None if optimizer_ref is None else optimizer_ref()].append(parameter)

        for optimizer, parameters in groups.items():
            if optimizer is None and self._optimizers:  # Nothing trains them, so their residuals do no harm.
                self._drop(parameters)
            elif not self._are_kept(parameters, wait=True):
                self._settle(parameters, by_hand=optimizer is None)

    def _are_kept(self, parameters: list[nn.Parameter], *, wait: bool) -> bool:
        """Return whether a gradient is still there. A GPU is read only after an edit, and with ``wait``."""
        # The smallest come first, because one non-zero gradient decides.
        for parameter in sorted(parameters, key=torch.numel):
            if (gradient := parameter.grad) is None:
                continue
            untouched = self._gradients.get(id(parameter)) == (id(gradient), gradient._version)
            if untouched or not (wait or gradient.is_cpu) or is_nonzero(local_part(gradient)):
                return True
        return False

    def _settle(self, parameters: list[nn.Parameter], *, by_hand: bool) -> None:
        """Record cleared gradients as discarded, unless they have changed the parameters.

        ``by_hand`` says that no torch optimiser is known, so the script may be updating the weights itself.
        """
        updated = any(param._version != self._unapplied[param] for param in parameters)
        self._drop(parameters)
        if by_hand:
            self._versions_show_steps |= updated
            updated = updated or not all(map(torch.equal, self._samples, self._sample()))
        if not updated or (self.despite_updates and not by_hand):
            self._discarded.update(parameters)

        if not updated:
            self._discards += 1
        if not self._warned and self._discards >= max(_WARN_AT, _WARN_SHARE * self._exchanges):
            self._warned = True
            warnings.warn(
                f"ddp.compress: this module's gradients were discarded without an update after "
                f"{self._discards} of {self._exchanges} exchanges. Each discard zeroes the error-feedback "
                "residuals, which costs accuracy. Run the forward and backward pass that must not train the "
                "module, such as a GAN's discriminator in the generator's step, under its no_sync().",
                RuntimeWarning,
                stacklevel=2,
            )

    def _drop(self, parameters: list[nn.Parameter]) -> None:
        for parameter in parameters:
            del self._unapplied[parameter]

    def _note_gradients(self) -> None:
        # A DTensor's version misses the foreach operations with which optimisers zero their gradients.
        self._gradients = {
            id(param): (id(gradient), gradient._version)
            for param in self._unapplied
            if param.is_cuda and (gradient := param.grad) is not None and type(gradient) is Tensor
        }

    def _sample(self) -> list[Tensor]:
        """Return a few values of each parameter, by device. They reveal updates through ``.data``."""
        parts = defaultdict(list)
        for param in self.parameters:
            flat = local_part(param).reshape(-1)
            parts[param.device].append(flat[:: max(1, len(flat) // _SAMPLE)].float())
        return [torch.cat(values) for values in parts.values()]
