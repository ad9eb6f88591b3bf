"""Keeps the runs of one script apart: their random generators, their modules and their memory."""

from __future__ import annotations

import gc
import random
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch import nn
from torch.utils.weak import WeakIdKeyDictionary

from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.errors import few


class SuccessiveRuns:
    """The state of a process that outlasts a call of ``train``."""

    def __init__(self) -> None:
        self._active, self._has_failed = 0, False
        self._generators = ExitStack()
        self._run_of: Any = WeakIdKeyDictionary()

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
                for restore in _generator_restorers():
                    self._generators.callback(restore)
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
            if any(self._run_of.get(one, run) is not run for one in pair)
        ]
        for layer, parameter in trained.values():
            self._run_of[layer] = self._run_of[parameter] = run
        if reused and not continues:
            warnings.warn(
                f"model: an earlier run has trained {few(reused)} of this module in place. This run starts "
                "from their present values, and overwrites the earlier result's model. Give each run its own "
                "module: model=lambda: copy.deepcopy(pretrained).",
                stacklevel=2,
            )


RUNS: Final = SuccessiveRuns()


def _generator_restorers() -> Iterator[Callable[[], object]]:
    """Yield the functions that give the global generators their present states again."""
    yield partial(random.setstate, random.getstate())
    yield partial(np.random.set_state, np.random.get_state(legacy=False))  # noqa: NPY002
    for generator in (torch.default_generator, *torch.cuda.default_generators):
        yield partial(generator.set_state, generator.get_state())
    if not torch.cuda.default_generators:
        yield partial(_restore_pending_seeds, dict(vars(torch.cuda._lazy_seed_tracker)))


def _restore_pending_seeds(pending: dict[str, Any]) -> None:
    """Restore the seeds queued for CUDA's initialisation, or apply them if that has happened."""
    tracker = torch.cuda._lazy_seed_tracker
    vars(tracker).update(pending)
    if torch.cuda.default_generators:
        for generator in torch.cuda.default_generators:
            generator.seed()  # CUDA starts with random seeds.
        for apply_seed, _ in filter(None, tracker.get_calls()):
            apply_seed()
