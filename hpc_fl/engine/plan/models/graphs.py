"""Finds node masks that a graph model's data have, and that the run does not apply."""

from collections.abc import Iterator

import torch
from torch import Tensor

from hpc_fl.config import Config
from hpc_fl.config.accept import UNAPPLIED_MASKS, how_to_accept
from hpc_fl.core.forward import ModelCall
from hpc_fl.data.batch import Batch
from hpc_fl.data.stores.on_demand import example_of
from hpc_fl.engine.parties.parties import Parties
from hpc_fl.training.objectives.losses import IGNORED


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
