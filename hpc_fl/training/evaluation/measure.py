"""Computes per-sample losses and accuracies for evaluation, and reduces them over the ranks."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils import _pytree as pytree

from hpc_fl.comm.gate import MessageKind, declare
from hpc_fl.comm.gate.kinds.scores import SITE_SCORES
from hpc_fl.comm.transport import Buffer, ReduceOp, Transport
from hpc_fl.core.arithmetic import ceil_div
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.forward import logits_of, read_output
from hpc_fl.core.rng import GLOBAL_GENERATORS
from hpc_fl.core.telemetry.ledger import Ledger, ring_bytes
from hpc_fl.core.transfers import download_together
from hpc_fl.data.batch import Batch
from hpc_fl.data.source import Int64Array, Source
from hpc_fl.data.stores.parties import PartyStore
from hpc_fl.errors import ModelError
from hpc_fl.models.compiled import eager_trial
from hpc_fl.training.batching.rows import Rows
from hpc_fl.training.evaluation.joined_batches import JoinedBatches, may_join
from hpc_fl.training.objectives.losses import BinaryCrossEntropy, Loss
from hpc_fl.training.objectives.objective import (
    loss_weight,
    naming_failures,
    party_name,
    reads_batches,
    standard_loss,
    summed_loss,
)

Values = NDArray[np.float64]
Spread = Mapping[str, float]
"""``min``, ``mean``, ``max`` and ``std`` (of the whole population) over parties, and ``worst_tenth``, the
mean of the lowest tenth of them.
"""

Observer = Callable[[Tensor, Tensor], None]
"""Receives the float32 logits and the targets of each evaluation batch."""

Sum = Callable[[NDArray[Any]], NDArray[Any]]
"""Returns the sum of an int64 or float64 array over the ranks (collective)."""

_TENTH: Final = 10
BATCH_BYTES: Final = 8 << 20
"""The target size of the largest activation of an evaluation batch, chosen to stay in the cache."""


def read_samples(source: Source, indices: Int64Array, device: torch.device) -> tuple[Tensor, Tensor]:
    """Read the samples at ``indices`` as tensors (x, y) on ``device``."""
    x, y = (torch.from_numpy(array).to(device) for array in source.rows(indices))
    return x, y


def rank_sample_indices(source: Source, transport: Transport) -> Int64Array:
    """Return the indices of this rank's contiguous share of the samples."""
    return np.array_split(np.arange(len(source)), transport.size)[transport.rank]


@contextmanager
def evaluation_mode(module: nn.Module) -> Iterator[None]:
    """Put a module into evaluation mode, and afterwards give each layer its own mode back."""
    modes = {layer: layer.training for layer in module.modules()}
    module.eval()
    try:
        yield
    finally:
        module.train(modes[module])
        for layer, training in modes.items():
            layer.training = training


@contextmanager
def loading_weights(module: nn.Module) -> Iterator[None]:
    """Let the block load other weights into a module, which is in evaluation mode afterwards.

    A layer may cache what it derives from its weights until ``train()`` is called, as GPyTorch's do.
    """
    module.train()
    yield
    module.eval()


class Measure:
    """Evaluates the model in ``model.values``. The caller puts the module into evaluation mode.

    ``fits`` is a batch size that is known to fit into memory, such as that of training. Samples that
    are read on demand are scored in batches of at most that size. A ``batch_size`` replaces that size, and
    also limits the batches of samples in memory. Without it, ``joins`` lets a GPU score several batches of
    samples in memory at once. That changes the rounding, so it is not for scores that steer training.
    """

    def __init__(
        self,
        model: FlatModel,
        loss: Loss,
        transport: Transport,
        ledger: Ledger,
        fits: int = 1,
        batch_size: int | None = None,
        *,
        joins: bool = False,
    ) -> None:
        self._model = model
        self._loss = loss
        self._fits = batch_size or fits
        self._batch_size = batch_size
        self._transport = transport
        self._ledger = ledger
        self._activation_bytes = 0  # For one sample, once it has been measured.
        self._joined: JoinedBatches | None = None
        if joins and batch_size is None and may_join(model, loss):
            self._joined = JoinedBatches(model.device, transport.local_size)
        self._is_compared = False
        self._in_unit_range: bool | None = None
        self._has_left_unit_range: Tensor | None = None  # For the outputs since the flag above was read.

    def compare_again(self) -> None:
        """Have the next joined batch compared, because training can make outputs depend on their batch."""
        self._is_compared = False
        if self._joined is not None:
            self._joined.end_set_up()

    @property
    def in_unit_range(self) -> bool | None:
        """Whether all outputs so far lie in [0, 1], or None if there were none. It may wait for the GPU."""
        if self._has_left_unit_range is not None:
            self._in_unit_range = not self._has_left_unit_range
            self._has_left_unit_range = None
        return self._in_unit_range

    def _note_range(self, outputs: Tensor) -> None:
        if self._in_unit_range is False:
            return
        has_left = _leave_unit_range(outputs)
        if self._has_left_unit_range is not None:
            has_left |= self._has_left_unit_range
        self._has_left_unit_range = has_left

    def total(
        self, store: PartyStore, part: tuple[int, int] = (0, 1), observe: Observer | None = None
    ) -> Values:
        """Return the sums (3, 2) of :func:`score_terms` over all samples in ``store``.

        Only the batches of ``part``, (rank, ranks), are scored.
        """
        return download_sums([self.total_on_device(store, part, observe)]).reshape(3, 2)

    def total_on_device(
        self, store: PartyStore, part: tuple[int, int] = (0, 1), observe: Observer | None = None
    ) -> Tensor:
        """Return :meth:`total` without waiting for the GPU, for :func:`download_sums`."""
        if reads_batches(self._model, store):
            return _sum_rows(self._scan(store, store.party_ids, part, observe))
        if not self._loss.reduces or not len(store.x):
            return _sum_rows(self._terms(store.x, store.y, observe))
        # A scalar loss may depend on its batch, so a batch depends on no rank, and mixes no parties.
        rank, ranks = part
        terms = [torch.zeros(0, 3, 2, dtype=torch.float64, device=self._model.device)]
        for party in np.asarray(store.party_ids)[store.counts > 0].tolist():
            x, y = store[party]
            sizes = [len(batch) for batch in self._batches(x)]
            for place in np.array_split(np.arange(len(sizes)), ranks)[rank]:
                rows = slice(sum(sizes[:place]), sum(sizes[: place + 1]))
                terms.append(self._terms(x[rows], y[rows], observe))
        return _sum_rows(torch.cat(terms))

    def by_parties(
        self, store: PartyStore, parties: Sequence[int], observe: Observer | None = None
    ) -> Values:
        """Return the sums (B, 3, 2) of :func:`score_terms` over each party's samples."""
        if reads_batches(self._model, store):
            table: Values = self._scan(store, parties, observe=observe).cpu().numpy()
            return table
        return download_sums([self.party_on_device(store, party, observe) for party in parties])

    def party_on_device(self, store: PartyStore, party: int, observe: Observer | None = None) -> Tensor:
        """Return a party's sums (3, 2) without waiting for the GPU, for :func:`download_sums`."""
        if reads_batches(self._model, store):
            return self._scan(store, [party], observe=observe)[0]
        return _sum_rows(self._terms(*store[party], observe))

    def _scan(
        self,
        store: PartyStore,
        parties: Sequence[int],
        part: tuple[int, int] = (0, 1),
        observe: Observer | None = None,
    ) -> Tensor:
        """Return the parties' sums (B, 3, 2), reading batch by batch. ``part`` is as in :meth:`total`."""
        self._model.share.gather()  # If ranks share the model's layers, this updates their copies.
        places = {party: place for place, party in enumerate(parties)}
        sums = torch.zeros(len(parties), 3, 2, dtype=torch.float64, device=self._model.device)
        for party, batch in store.scan(parties, self._fits, part):
            name = "the test set" if store.held_out and len(store) == 1 and not store.names else None
            with naming_failures(name or party_name(store, party)):
                self._add_terms(sums[places[party]], batch, observe)
        return sums

    def _add_terms(self, sums: Tensor, batch: Batch, observe: Observer | None) -> None:
        """Add a batch to ``sums`` (3, 2). Every label counts equally, however long its batch is padded."""
        call = self._model.call
        loss = self._loss
        with call.scoring(self._model.module):
            returned = self._model.run(batch.inputs, batch.targets)
        if weight := loss_weight(call, loss, batch):
            sums[0, 0] += summed_loss(call, loss, returned, batch, weight)
            sums[0, 1] += weight
        if not loss.classifies and observe is None:
            return
        if call.logits_apart:
            returned = self._model.run(batch.inputs, None)
        if batch.targets is None or read_output(returned).logits is None:
            raise ModelError(
                "metrics need logits and targets, but the model or its batches have none. Remove the "
                "metrics, and compute the scores in a function of (model, batches, context) that you pass as "
                "evaluate=."
            )
        outputs, targets = call.align(logits_of(returned), batch.targets)
        if loss.classifies and targets.numel():
            self._note_range(outputs)
            # The terms are means over a sample's labels, so the number of labels turns them into counts.
            labels = loss.labels_of(targets)
            sums[1:] += _accuracy_and_f1_terms(loss, outputs, labels).sum(0) * labels[0].numel()
        if observe is not None:
            observe(outputs, self._observed(targets))

    def _observed(self, targets: Tensor) -> Tensor:
        """Return the targets for metrics, which get masks as they are, and no token that is ignored."""
        return targets if self._loss.classes_first else self._loss.masked(targets)

    def samples(self, x: Tensor, y: Tensor, observe: Observer | None = None) -> Values:
        """Return each sample's numerator and denominator (n, 3, 2) of loss, accuracy and F1.

        Pass their sum over the samples to :func:`scores_of`.
        """
        table: Values = self._terms(x, y, observe).cpu().numpy()
        return table

    def _terms(self, x: Tensor, y: Tensor, observe: Observer | None) -> Tensor:
        """Return :meth:`samples` without waiting for the GPU."""
        self._model.share.gather()
        if not len(x):
            return torch.zeros(0, 3, 2, dtype=torch.float64)
        sizes = [len(batch) for batch in self._batches(x)]
        terms = []
        start = 0
        batch_count = len(sizes)
        while sizes:
            joined_sizes = (
                sizes[:1] if self._joined is None else self._joined.first(sizes, self._activation_bytes)
            )
            stop = start + sum(joined_sizes)
            batch_terms = self._score(x[start:stop], y[start:stop], joined_sizes, observe)
            if batch_terms is not None:
                terms.append(batch_terms)
                del sizes[: len(joined_sizes)]
                start = stop
        if self._joined is not None and len(terms) < batch_count:
            self._joined.check_room()  # The last joined batch has left its memory in torch's cache too.
        return torch.cat(terms)

    def _score(self, x: Tensor, y: Tensor, sizes: list[int], observe: Observer | None) -> Tensor | None:
        """Return the terms of the joined batches of ``sizes``, or None if fewer must be tried."""
        joined = self._joined if len(sizes) > 1 else None
        try:
            if joined is not None and not self._is_compared:
                with _trial(self._model):
                    outputs = self._model(x)
                    if not joined.compare(outputs, self._model(x[-sizes[-1] :])):
                        return None
                self._is_compared = True
            else:
                outputs = self._model(x)
            terms = score_terms(self._loss, outputs, y)
            self._note_range(outputs)
        except Exception as error:  # A model may refuse a large batch in any way. Other errors will recur.
            if joined is None:
                raise
            error.__traceback__ = None  # Its frames hold the activations that are to be released.
            joined.shrink(len(x) * self._activation_bytes // 2)
            return None
        if observe is not None:  # A user's metric may depend on its batch, so it gets the single ones.
            for batch_outputs, targets in zip(
                torch.split(outputs, sizes), torch.split(y, sizes), strict=True
            ):
                observe(batch_outputs, self._observed(targets))
        return terms

    def outputs(self, x: Rows) -> Iterator[Tensor]:
        """Yield the model's outputs for ``x``, one batch at a time."""
        yield from map(self._model, self._batches(x))

    def _batches(self, x: Rows) -> Iterable[Tensor]:
        max_batch_size = self._batch_size or self._cached_batch_size(x)
        # Split evenly, because a last batch of one sample is too small for some layers.
        return x.tensor_split(ceil_div(len(x), max_batch_size))

    def _cached_batch_size(self, x: Rows) -> int:
        """Return the size of a batch whose activations stay in the cache, and at least ``fits``."""
        if not self._activation_bytes:
            self._activation_bytes = _activation_bytes(self._model, x[:2])
        return max(self._fits, BATCH_BYTES // self._activation_bytes)

    def reduce(
        self, buf: Buffer, kind: str, op: ReduceOp = "sum", message: MessageKind | None = None
    ) -> None:
        """Allreduce ``buf`` in place, and count a ring allreduce's bytes as ``kind`` (collective).

        ``message`` replaces the kind of message with which the transport was declared.
        """
        self._ledger.add(kind, ring_bytes(buf.nbytes, self._transport.size))
        (self._transport if message is None else declare(self._transport, message)).allreduce(buf, op)

    def sum(self, values: NDArray[Any]) -> NDArray[Any]:
        """Return the unmasked sum of an array over the ranks, counted as "control" (collective)."""
        total = np.array(values, order="C")
        self.reduce(total.reshape(-1), "control")
        return total

    def by_party(self, store: PartyStore, sums: Values) -> dict[str, float] | None:
        """Return each party's mean score by name, over all ranks, or None if the parties have no names.

        ``sums`` (B, 2) holds a sum and a count for each hosted party that has samples in ``store``. Every
        rank must call this and gets the same result.
        """
        if not store.names:
            return None
        table = np.zeros((2, len(store.names)))
        table[:, np.asarray(store.party_ids, int)[store.counts > 0]] = sums.T
        self.reduce(table, "control", message=SITE_SCORES)
        return {
            name: float(total / count)
            for name, total, count in zip(store.names, *table, strict=True)
            if count
        }

    def together(self, sums: Values, groups: Sequence[Values]) -> tuple[Values, list[Spread | None]]:
        """Sum ``sums`` over the ranks, and summarise each group of per-party values over all parties.

        Every rank must call this and gets the same result.

        Args:
            sums: This rank's part of the sums.
            groups: For each metric, one value per hosted party that has one.

        Returns:
            The total sums, and each group's :data:`Spread`, or None if no party has a value.
        """
        # The first allreduce adds the sums, and each group's sum, sum of squares and count.
        moments = [np.array([values.sum(), np.square(values).sum(), len(values)]) for values in groups]
        message = np.concatenate([sums, *moments])
        self.reduce(message, "control")
        moments = np.split(message[len(sums) :], len(groups))
        if not any(count for _, _, count in moments):
            return message[: len(sums)], [None] * len(groups)

        # (groups, 2): the largest value, and the most values that any rank has.
        largest = np.array([(values.max(initial=-np.inf), len(values)) for values in groups])
        self.reduce(largest.reshape(-1), "control", "max")
        # The lowest tenth of a group, rounded up, may all be on one rank, so each offers up to that many.
        tenths = [ceil_div(int(count), _TENTH) for _, _, count in moments]
        most_per_rank = np.minimum(tenths, largest[:, 1]).astype(int).tolist()
        tails = self._lowest(groups, tenths, most_per_rank)
        spreads = [
            _summarise(group_moments, tail, high)
            for group_moments, tail, high in zip(moments, tails, largest[:, 0].tolist(), strict=True)
        ]
        return message[: len(sums)], spreads

    def _lowest(self, groups: Sequence[Values], numbers: Sequence[int], most: Sequence[int]) -> Values:
        """Return :func:`_tail` of the ``numbers[i]`` lowest values of group i over all ranks (collective).

        Only rank 0 receives the values, ``most[i]`` from each rank.
        """
        transport = self._transport
        tails = np.zeros((len(groups), 2))
        lowest = [np.sort(values)[:count] for values, count in zip(groups, most, strict=True)]
        # Padding gives every rank's message the same length.
        padded = [
            np.append(values, np.full(count - len(values), np.inf))
            for values, count in zip(lowest, most, strict=True)
        ]
        message = np.concatenate(padded)

        table = np.empty((transport.size, len(message))) if transport.rank == 0 else None
        transport.gather(message, table)
        if table is not None:  # (ranks, sum(most)), with one range of columns for each group
            parts = np.split(table, np.cumsum(most)[:-1], axis=1)
            tails[:] = [_tail(part, count) for part, count in zip(parts, numbers, strict=True)]
        transport.broadcast(tails)
        self._ledger.add("control", message.nbytes if transport.rank else (transport.size - 1) * tails.nbytes)
        return tails


@contextmanager
def _trial(model: FlatModel) -> Iterator[None]:
    """Let the block call the model without compiling it, and without advancing the generators."""
    gpus = [device for device in model.devices if device.type == "cuda"]
    # The pass of a party with several ranks waits for the others, which may be threads that share the lock.
    lock = GLOBAL_GENERATORS if model.share.ranks == 1 else nullcontext()
    with lock, torch.random.fork_rng(devices=gpus), eager_trial():
        yield


def _activation_bytes(model: FlatModel, x: Tensor) -> int:
    """Return the bytes per sample of the largest input or layer output, found by a forward pass."""
    sizes = [x.nbytes]

    def note(_layer: nn.Module, _inputs: object, output: object) -> None:
        parts = pytree.tree_leaves(output)  # Recurrent layers and attention return tuples.
        sizes.extend(
            part.nbytes for part in parts if isinstance(part, Tensor) and part.layout == torch.strided
        )

    handles = [layer.register_forward_hook(note) for layer in model.module.modules()]
    with _trial(model):
        model(x)
    for handle in handles:
        handle.remove()
    return max(1, max(sizes) // len(x))


def score_terms(loss: Loss, outputs: Tensor, targets: Tensor) -> Tensor:
    """Return each sample's numerator and denominator (b, 3, 2) of loss, accuracy and F1, in float64."""
    terms = torch.zeros(len(targets), 3, 2, dtype=torch.float64, device=outputs.device)
    shares = loss.shares(targets)
    terms[:, 0, 0] = loss.per_sample(outputs, targets)
    terms[:, 0, 1] = 1.0 if shares is None else shares
    if loss.classifies:
        terms[:, 1:] = _accuracy_and_f1_terms(loss, outputs, loss.labels_of(targets))
    return terms


def lie_in_unit_range(outputs: Tensor) -> bool:
    """Return whether no output lies outside [0, 1]. A single one proves that they are no probabilities."""
    return not _leave_unit_range(outputs)


def _leave_unit_range(outputs: Tensor) -> Tensor:
    return ((outputs < 0) | (outputs > 1)).any()


def _sum_rows(terms: Tensor) -> Tensor:
    """Return the sum (3, 2) of ``terms`` (n, 3, 2). On a CPU, NumPy's order keeps a stored run's scores."""
    return torch.from_numpy(terms.numpy().sum(0)) if terms.is_cpu else terms.sum(0)


def download_sums(sums: Sequence[Tensor]) -> Values:
    """Return B sums (3, 2) as a table (B, 3, 2), with one wait for the GPU."""
    return np.array([row.numpy() for row in download_together(sums)]).reshape(-1, 3, 2)


def ratios(sums: Values) -> Values:
    """Return sum / count for each row of ``sums`` (B, 2) whose count is positive."""
    total, count = sums[sums[:, 1] > 0].T
    means: Values = total / count
    return means


def _accuracy_and_f1_terms(loss: Loss, outputs: Tensor, targets: Tensor) -> Tensor:
    """Return each sample's numerator and denominator (b, 2, 2) of accuracy and F1.

    For class targets (b, ...) the prediction is the argmax of the outputs (b, ..., C) or (b, C, ...). For
    binary targets, each of which has one output, it is the labels whose probability is above 0.5.
    """
    is_binary = loss.scores_probabilities or isinstance(standard_loss(loss), BinaryCrossEntropy)
    if targets.dim() < outputs.dim() and not is_binary:
        dim = 1 if loss.classes_first else -1
        # A user's loss may ignore a label of its own choice, which is then no class.
        counted = (targets >= 0) & (targets < outputs.shape[dim])
        right = (outputs.argmax(dim) == targets) & counted
        columns = [right, counted, torch.zeros_like(right), torch.zeros_like(right)]
    else:
        threshold = 0.5 if loss.scores_probabilities else 0.0
        predicted = outputs.reshape(targets.shape) > threshold
        actual = targets > 0.5
        # F1 = 2 * true positives / (predicted positives + actual positives)
        f1_numerator = 2 * (predicted & actual)
        f1_denominator = predicted.int() + actual.int()
        columns = [predicted == actual, torch.ones_like(actual), f1_numerator, f1_denominator]
    parts = [column.double().reshape(len(targets), -1).mean(1) for column in columns]
    return torch.stack(parts, 1).view(-1, 2, 2)


def scores_of(sums: Values) -> tuple[float, float | None, float | None]:
    """Return loss, accuracy and micro F1 from the summed table (3, 2) of :func:`score_terms`.

    Accuracy and F1 are None if they do not apply.
    """
    loss, accuracy, f1 = (float(part / whole) if whole else None for part, whole in sums)
    return 0.0 if loss is None else loss, accuracy, f1


def spread_of(values: Values) -> Spread | None:
    """Return the :data:`Spread` of values that are all at hand, or None if there are none."""
    moments = np.array([values.sum(), np.square(values).sum(), len(values)])
    return _summarise(
        moments, _tail(values, ceil_div(len(values), _TENTH)), float(values.max(initial=-np.inf))
    )


def _tail(values: Values, count: int) -> Values:
    """Return the least and the mean of the ``count`` lowest values, or NaNs for a count of 0."""
    lowest = np.sort(values, axis=None)[:count]
    return np.array([lowest[0], lowest.mean()]) if count else np.full(2, np.nan)


def _summarise(moments: Values, tail: Values, high: float) -> Spread | None:
    total, squares, count = (float(moment) for moment in moments)
    if not count:
        return None
    mean = total / count
    # MPI's maximum with a NaN depends on the order of reduction, whereas the sum is NaN on every rank.
    if np.isnan(mean):
        low = worst = high = mean
    else:
        low = float(tail[0])
        worst = float(tail[1])
    std = float(np.sqrt(np.maximum(squares / count - mean * mean, 0.0)))
    return {"min": low, "mean": mean, "max": high, "std": std, "worst_tenth": worst}
