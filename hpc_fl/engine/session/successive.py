"""Keeps the runs of one script apart: their random generators, their modules and their memory."""

from __future__ import annotations

import gc
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from hpc_fl.core.generators import restored_generators
from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.core.telemetry.run_warnings import recorded
from hpc_fl.errors import few


class SuccessiveRuns:
    """The state of a process that outlasts a call of ``train``."""

    def __init__(self) -> None:
        self._active = 0  # The calls of ``train`` in progress, one for each rank that is a thread.
        self._has_failed = False
        self._generators = ExitStack()
        self._run_of: Any = WeakIdKeyDictionary()  # The run that last trained each layer and parameter.

    @contextmanager
    def run(self) -> Iterator[None]:
        """Restore the global generators after the block, and free the objects that the block has left.

        Ranks that are threads share the generators, so the last to leave restores what the first has found.
        """
        if self._has_failed:  # The traceback has kept the failed run alive beyond its block.
            self._has_failed = False
            gc.collect()
        with GLOBAL_GENERATORS:
            if not self._active:
                self._generators.enter_context(restored_generators())
            self._active += 1
        try:
            yield
        except BaseException:
            self._has_failed = True
            raise
        finally:
            with GLOBAL_GENERATORS:
                self._active -= 1
                if not self._active:
                    self._generators.close()
        # A run's objects and torch's traced graphs form cycles, which Python collects by count, not by size.
        gc.collect()

    def note_module(self, module: nn.Module, run: object, *, continues: bool) -> None:
        """Remember that ``run`` trains the module, and warn if another run has trained a part of it.

        Args:
            module: The module that the model function has returned.
            run: Identifies the call of ``train``.
            continues: Whether a checkpoint replaces the module's weights, so that no warning is due.
        """
        # A split replaces the parameters of a layer, and a new layer may adopt an old parameter.
        trained = {
            name: (layer, parameter)
            for prefix, layer in module.named_modules()
            for name, parameter in layer.named_parameters(prefix, recurse=False)
            if parameter.requires_grad
        }
        reused = [
            name
            for name, pair in trained.items()
            if any(self._run_of.get(part, run) is not run for part in pair)
        ]
        for layer, parameter in trained.values():
            self._run_of[layer] = self._run_of[parameter] = run
        if reused and not continues:
            text = (
                f"model: an earlier run has trained {few(reused)} of this module in place. This run starts "
                "from their present values, and overwrites the earlier result's model. Give each run its own "
                "module: model=lambda: copy.deepcopy(pretrained)."
            )
            warnings.warn(recorded(text), stacklevel=2)


RUNS: Final = SuccessiveRuns()
