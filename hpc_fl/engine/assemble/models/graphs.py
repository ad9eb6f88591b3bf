"""Finds two habits of graph models that go wrong in a federation: node masks and cached edges."""

from collections.abc import Iterator
from functools import partial

import numpy as np
import torch
from torch import Tensor, nn

from hpc_fl.config import Config
from hpc_fl.config.accept import UNAPPLIED_MASKS, how_to_accept
from hpc_fl.core.forward import ModelCall, Output
from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.data.batch import Batch
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.data.stores.parties import Request
from hpc_fl.engine.assemble.data.parties import Parties
from hpc_fl.errors import ModelError, few
from hpc_fl.models.compiled import eager_trial
from hpc_fl.models.input_cache import Attributes, misleading_caches
from hpc_fl.models.preserve import preserved_buffers
from hpc_fl.training.determinism import restored_generators
from hpc_fl.training.evaluation.measure import evaluation_mode
from hpc_fl.training.objectives.losses import IGNORED
from hpc_fl.training.objectives.probe import attempt


def has_node_masks(batch: Batch) -> bool:
    """Return whether the batch has a ``train_mask`` for the rows of its targets."""
    return _node_mask(batch, "train_mask") is not None


def mask_faults(config: Config, call: ModelCall, parties: Parties) -> Iterator[str]:
    """Yield a refusal if the run trains on a graph's held-out nodes, or scores its training nodes."""
    example = parties.store.example(1)
    if example is None or (trained := _node_mask(example, "train_mask")) is None:
        return
    if (held_out := _node_mask(example, "test_mask")) is None:
        held_out = ~trained
    faults = []
    # The model's own loss and a local function may apply the masks themselves.
    own_loss = call.own_loss and config.training.loss == "auto"
    if not own_loss and config.training.local is None and _has_labels_in(example, held_out):
        faults.append("trains on held-out nodes")
    if config.evaluate.function is None and (not own_loss or call.task is not None):
        test = example_of(parties.test, 1, torch.device("cpu")) if parties.test else parties.judged.example(1)
        if test is not None and _has_labels_in(test, _node_mask(test, "train_mask")):
            faults.append("scores training nodes")
    if faults:
        yield (
            f"train_mask and test_mask are not applied, so the run {' and '.join(faults)}. Set "
            f"y = y.where(train_mask, {IGNORED}) in the training graphs, and y = y.where(test_mask, "
            f"{IGNORED}) in copies of them for the test. For other targets than classes, let forward return "
            f"{{'loss': masked_loss}}. {how_to_accept(UNAPPLIED_MASKS, config.accept)}"
        )


def _node_mask(batch: Batch, name: str) -> Tensor | None:
    """Return the batch's mask of this name, if it has one for the rows of its targets."""
    for graph in batch.inputs if isinstance(batch.inputs, tuple) else (batch.inputs,):
        mask = graph.get(name) if isinstance(graph, dict) else getattr(graph, name, None)
        if isinstance(mask, Tensor) and batch.targets is not None and mask.shape[:1] == (batch.rows,):
            return mask.bool()
    return None


def _has_labels_in(batch: Batch, mask: Tensor | None) -> bool:
    """Return whether a node in the mask has a label that counts. Several splits must all have such a node."""
    if mask is None or batch.targets is None or not mask.numel():
        return False
    counted = batch.targets != IGNORED
    if mask.shape == counted.shape:
        return bool((mask & counted).any())
    # ``counted`` becomes (nodes,). The mask is (nodes,), or (nodes, splits) for several splits.
    counted = counted.reshape(batch.rows, -1).any(1)
    return bool(mask[counted].any(0).all())


def _repeatable_pass(module: nn.Module, call: ModelCall, batch: Batch) -> Output:
    with restored_generators():
        return attempt(module, call, batch)


def cache_warnings(
    module: nn.Module, call: ModelCall, emptied: Attributes, parties: Parties
) -> Iterator[str]:
    """Yield a warning if a cache that the trial pass has filled changes the outputs of a hosted party.

    Raises:
        ModelError: If that cache makes the model fail, or holds indices, such as another graph's edges.
    """
    store = parties.store
    if not emptied or store.sequential:
        return
    device = next(module.parameters()).device
    trial = partial(_repeatable_pass, module, call, example_of(parties.dataset.train, 2, device))
    # One of two parties has other samples than the trial.
    for party in [party for party in store.party_ids if store.samples(party)][:2]:
        (batch,) = store.batches([Request(party, np.arange(min(2, store.samples(party))), 0)])
        party_pass = partial(_repeatable_pass, module, call, batch.to(device))
        with (
            GLOBAL_GENERATORS,
            torch.no_grad(),
            eager_trial(),
            evaluation_mode(module),
            preserved_buffers(module),
        ):
            names, is_unusable = misleading_caches(module, emptied, trial, party_pass)
        if not names:
            continue
        text = (
            f"the model keeps {few(names)} from its first batch, and uses that for all parties of a rank. "
            "Compute it in every call, as GCNConv(cached=False) does."
        )
        if is_unusable:
            raise ModelError(text)
        yield f"warning: {text}"
        return
