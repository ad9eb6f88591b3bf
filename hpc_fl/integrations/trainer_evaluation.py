"""Trainer's evaluation over the rows of all parties, whose validation sets may differ.

A party is a group of ranks, and ``inside`` is this party's process group. ``differ(value)`` is a collective
that returns whether the value differs between any two ranks.
"""

from collections.abc import Callable, Iterable, Iterator, Sized
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import copy
from functools import partial
from itertools import chain, islice
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor
from torch import distributed as dist
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from hpc_fl.integrations.packages import import_framework
from hpc_fl.integrations.parties import PartyTraining, of_all_ranks
from hpc_fl.integrations.party_accelerator import all_gather
from hpc_fl.integrations.shared_data import fixed_seed, mean_by_rows, party_digest

_TRANSFORMERS: Final = import_framework("transformers")
_ACCELERATE: Final = import_framework("accelerate")
UNDIVIDED: Final = "hpc_fl_undivided"
"""The attribute of a prepared loader with the loader that Accelerate was given."""


class _Batch(NamedTuple):
    """A collator's result, and the number of its samples. A collator may stack or pack them in other rows."""

    inputs: Any
    samples: int | None


@contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Set an attribute for the duration of the block."""
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, original)


class PartyEvaluation:
    """Extends one trainer, so that it scores each row of each party once.

    A set that all parties have is divided among all ranks, and any other among the ranks of its party. The
    predictions and labels of such an own set stay in the party, and only its metrics are averaged.
    """

    def __init__(self, trainer: Any, training: PartyTraining, inside: dist.ProcessGroup) -> None:
        self._trainer = trainer
        self._training = training
        self._differ = training.differ
        self._inside = inside
        self._digests: dict[str, tuple[Any, bytes]] = {}
        """The latest data set of each metric prefix, and its hash."""
        self._lacks_set = False
        """Whether only other parties have the set that is being evaluated."""
        self._is_evaluating = False
        self.averages_tokens = False
        """The script's ``average_tokens_across_devices`` while a training has turned that argument off."""
        self._unreported: tuple[str, int] | None = None
        """The metric prefix and this rank's rows of an own set that is scored, but not logged yet."""
        accelerator = trainer.accelerator
        accelerator.prepare_data_loader = partial(_prepare, accelerator, accelerator.prepare_data_loader)
        trainer.evaluate = partial(self._evaluate, trainer.evaluate)
        trainer.evaluation_loop = partial(self._loop, trainer.evaluation_loop)

    def _evaluate(self, evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Evaluate the mean of the parties' models, which a checkpoint of this step will hold."""
        trainer = self._trainer
        training = self._training
        if hasattr(trainer.optimizer, "eval"):  # A schedule-free optimiser changes the parameters for this.
            trainer.optimizer.eval()

        # Trainer calls evaluate again for each named set, while the model holds the mean. Any other call
        # needs a new mean, because a callback may have swapped in other weights, such as an EMA.
        earlier = training.scored
        holds_mean = earlier is not None and earlier.is_loaded
        is_from_callback = self._is_evaluating and not holds_mean
        with training.holding(mean=holds_mean), replaced(self, "_is_evaluating", True):
            training.load_mean()
            metrics = self._evaluate_sets(evaluate, *args, **kwargs)
            if is_from_callback:  # The checkpoint belongs to the evaluation that has called the callback.
                training.load_own()
                training.scored = earlier
        self.average_report(metrics or {})
        return metrics

    def average_report(self, metrics: dict[str, Any]) -> dict[str, float]:
        """Average in place what a subclass has added to an own set's metrics, and return the means.

        TRL adds metrics in ``log``, and other subclasses log on one rank only. So each rank takes part once
        for each set, at the first of its log, its ``on_evaluate`` and the end of ``evaluate``.
        """
        if self._unreported is None:
            return {}
        prefix, rows = self._unreported
        self._unreported = None
        scores = {name: value for name, value in metrics.items() if name.startswith(("eval_", f"{prefix}_"))}
        means = mean_by_rows(scores, rows)
        metrics.update(means)
        return means

    def _evaluate_sets(self, evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Evaluate each named set over the parties that have it, so that all ranks get all metrics."""
        options = dict(zip(("eval_dataset", "ignore_keys", "metric_key_prefix"), args, strict=False)) | kwargs
        given = options.pop("eval_dataset", None)
        sets = self._trainer.eval_dataset if given is None else given

        # The argument for evaluate() by the suffix of each set's metrics: the set, or the trainer's key.
        local_sets = {"": given}
        if isinstance(sets, dict):
            local_sets = {
                f"_{name}": name if given is None else named_set for name, named_set in sets.items()
            }
        suffixes_by_rank = of_all_ranks(list(local_sets))
        if all(suffixes == list(local_sets) for suffixes in suffixes_by_rank):
            return evaluate(*args, **kwargs)

        # The parties have different sets. All ranks evaluate every name, because evaluation is collective. A
        # rank that lacks a set passes another in its place, of which _loop scores no row.
        metrics = {}
        prefix = options.pop("metric_key_prefix", "eval")
        for suffix in dict.fromkeys(chain(*suffixes_by_rank)):
            with self._training.holding(mean=True), replaced(self, "_lacks_set", suffix not in local_sets):
                dataset = local_sets.get(suffix, next(iter(local_sets.values())))
                metrics.update(evaluate(dataset, metric_key_prefix=prefix + suffix, **options))
        return metrics

    def _loop(
        self, loop: Callable[..., Any], dataloader: Any, description: str, *args: Any, **kwargs: Any
    ) -> Any:
        """Run Trainer's evaluation ``loop`` on this rank's share of the rows, in step with the others."""
        trainer = self._trainer
        prefix = kwargs.get("metric_key_prefix", "")
        as_objects = trainer.args.eval_use_gather_object
        is_own = self._differ(self._lacks_set) or self._is_own(dataloader, prefix)
        averages_tokens = self.averages_tokens or trainer.args.average_tokens_across_devices
        if as_objects and not is_own:
            with (
                trainer.accelerator.spanning(None),
                replaced(trainer.args, "average_tokens_across_devices", averages_tokens),
            ):
                return loop(dataloader, description, *args, **kwargs)

        # `group` divides the rows, and gathers the results. None means all ranks.
        group = self._inside if is_own else None
        batches = [] if self._lacks_set else self._batches(dataloader, group)
        steps = _Lockstep(trainer, dataloader, batches, group)
        gather = partial(steps.gather_results, as_objects=as_objects)
        with (
            trainer.accelerator.spanning(group),
            replaced(trainer.accelerator, "gather", steps.gather),
            replaced(trainer, "gather_function", gather),
            replaced(trainer, "prediction_step", partial(steps.predict, trainer.prediction_step)),
            replaced(trainer.args, "average_tokens_across_devices", False),  # It would count spare batches.
            steps.sharing_tokens(trainer) if averages_tokens else nullcontext(),
        ):
            output = loop(steps, description, *args, **kwargs)

        # The metrics of predict() describe the predictions that it returns, which are the party's own.
        if is_own and description != "Prediction":
            output.metrics.update(mean_by_rows(output.metrics, steps.scored_rows))
            if self._is_evaluating:
                self._unreported = prefix, steps.scored_rows
        return output

    def _is_own(self, loader: Any, name: str) -> bool:
        """Return whether the parties' data sets may differ (collective)."""
        if self._inside.size() == dist.get_world_size():
            return False
        if not hasattr(
            loader, UNDIVIDED
        ):  # The script has built the loader, and has chosen each rank's rows.
            return True
        dataset = getattr(loader, UNDIVIDED).dataset
        if self._differ(len(dataset) if isinstance(dataset, Sized) else None):
            return True
        if isinstance(dataset, Iterator):
            return True  # Hashing would use it up.

        # Trainer copies a Hugging Face data set for each evaluation, but the copies have one fingerprint.
        source = getattr(dataset, "_fingerprint", dataset)
        last_source, digest = self._digests.get(name, ("", b""))
        is_known = source is last_source or (isinstance(source, str) and source == str(last_source))
        # Hashing is collective, so all ranks hash if any of them has a new set.
        if self._differ(is_known) or not is_known:
            batches = self._batches(loader, self._inside)
            digest = party_digest((batch.inputs for batch in batches), self._inside)
            self._digests[name] = source, digest
        return self._differ(digest)

    def _batches(self, prepared: Any, group: dist.ProcessGroup | None) -> Iterable[_Batch]:
        """Return this rank's batches, without the repeated rows by which Accelerate would bias the loss."""
        loader = getattr(prepared, UNDIVIDED, None)
        rank = dist.get_rank(group)
        ranks = dist.get_world_size(group)
        if loader is None:
            return _counted(prepared)
        if isinstance(loader.dataset, IterableDataset) or loader.batch_sampler is None:
            return islice(_counted(loader), rank, None, ranks)

        sampler = loader.batch_sampler
        if self._trainer.accelerator.split_batches and loader.batch_size:
            sampler = BatchSampler(loader.sampler, max(1, loader.batch_size // ranks), loader.drop_last)
        with fixed_seed():
            indices = list(islice(sampler, rank, None, ranks))
        kept = "num_workers", "pin_memory", "worker_init_fn", "multiprocessing_context"
        options = {name: getattr(loader, name) for name in kept}
        collate = partial(_collate, loader.collate_fn)
        return DataLoader(loader.dataset, batch_sampler=indices, collate_fn=collate, **options)


def _collate(collate: Callable[[Any], Any], samples: Any) -> _Batch:
    # A data set's __getitems__ may return something else than a list of samples.
    count = len(samples) if isinstance(samples, list) else None
    inputs = collate(samples)
    return _Batch(inputs, count or _TRANSFORMERS.trainer_pt_utils.find_batch_size(inputs))


def _counted(loader: Any) -> Iterator[_Batch]:
    """Yield a loader's batches. Unless it is a plain DataLoader that collates, each row is a sample."""
    if type(loader) is DataLoader and loader.batch_sampler is not None:
        counting = copy(loader)
        vars(counting).update(collate_fn=partial(_collate, loader.collate_fn), persistent_workers=False)
        yield from counting
    else:
        for inputs in loader:
            yield _Batch(inputs, _TRANSFORMERS.trainer_pt_utils.find_batch_size(inputs))


def _prepare(
    accelerator: Any, prepare: Callable[..., Any], data_loader: Any, *args: Any, **kwargs: Any
) -> Any:
    """Let Accelerate prepare a loader for all ranks, and attach the original to the result."""
    with accelerator.spanning(None):
        prepared = prepare(data_loader, *args, **kwargs)
    if prepared is not data_loader:
        setattr(prepared, UNDIVIDED, data_loader)
    return prepared


class _Lockstep:
    """Stands in for a prepared loader, and gives a group's ranks equally many steps, which are collective.

    A rank that has run out of batches evaluates a spare one, whose results :meth:`gather` drops.

    Attributes:
        scored_rows: The rows that this rank has evaluated so far, without the spare ones.
    """

    remainder = 0
    """Tells Accelerate to drop no rows of the last step."""

    def __init__(
        self, trainer: Any, loader: Any, batches: Iterable[_Batch], group: dist.ProcessGroup | None
    ) -> None:
        self._batch_size: int = trainer.args.eval_batch_size
        self._accelerator = trainer.accelerator
        self._loader = loader
        self._batches = batches
        self._group = group
        self.scored_rows = 0
        self._rows: int | None = None
        """The samples of this step that count. None means all."""
        self._loss_is_next = False
        self.end_of_dataloader = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._batches if isinstance(self._batches, Sized) else self._loader)

    def _anywhere(self, condition: bool) -> bool:
        count = torch.tensor(int(condition), device=self._accelerator.device)
        dist.all_reduce(count, group=self._group)
        return bool(count)

    def __iter__(self) -> Iterator[Any]:
        batches = iter(self._batches)
        batch = next(batches, None)
        spare = batch
        self.end_of_dataloader = not self._anywhere(batch is not None)
        if not self.end_of_dataloader and self._anywhere(batch is None):
            # The group is one party, or all parties have this set, so a rank may borrow another's batch.
            spare = next(first for first in of_all_ranks(batch, self._group) if first is not None)

        self._accelerator.gradient_state._add_dataloader(self)
        try:
            while not self.end_of_dataloader:
                # Look one batch ahead, because Accelerate must know during a step whether it is the last.
                next_batch = next(batches, None)
                self.end_of_dataloader = not self._anywhere(next_batch is not None)
                self._rows = 0 if batch is None else batch.samples
                self.scored_rows += self._batch_size if self._rows is None else self._rows
                evaluated = batch or spare
                assert evaluated is not None
                yield _ACCELERATE.utils.send_to_device(evaluated.inputs, self._accelerator.device)
                batch = next_batch
        finally:
            self._rows = None
            self._accelerator.gradient_state._remove_dataloader(self)

    def sharing_tokens(self, trainer: Any) -> AbstractContextManager[None]:
        """Return a context in which a step's loss is the mean over the tokens of all the group's ranks."""
        count = getattr(trainer, "_get_num_items_in_batch", None)
        if count is None:  # Such a release of transformers counts no tokens in an evaluation.
            return nullcontext()
        return replaced(trainer, "_get_num_items_in_batch", partial(self._share_of_tokens, count))

    def _share_of_tokens(self, count: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Divide the step's tokens among the ranks by their rows, which weight their losses (collective)."""
        tokens = count(*args, **kwargs)
        if tokens is None:
            return None
        rows = self._batch_size if self._rows is None else self._rows
        totals = torch.tensor([float(tokens) if rows else 0.0, rows], device=self._accelerator.device)
        dist.all_reduce(totals, group=self._group)
        all_tokens, all_rows = totals
        return all_tokens * rows / all_rows if rows else tokens

    def predict(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run Trainer's prediction ``step``, and note whether it has a loss, which Trainer gathers first."""
        results = step(*args, **kwargs)
        self._loss_is_next = results[0] is not None
        return results

    def gather_results(self, tensor: Any, *, as_objects: bool) -> Any:
        """Concatenate one of a step's results over the ranks."""
        if self._loss_is_next:  # Trainer repeats a batch's loss as for a full batch, even for a short one.
            self._loss_is_next = False
            tensor = tensor[: self._rows]
        if as_objects and isinstance(tensor, list):
            return list(chain(*of_all_ranks([] if self._rows == 0 else tensor, self._group)))
        return self.gather(tensor)

    def gather(self, tensor: Any) -> Any:
        """Concatenate the ranks' nested tensors."""
        return _ACCELERATE.utils.recursively_apply(self._gather_rows, tensor)

    def _gather_rows(self, values: Tensor) -> Tensor:
        """Concatenate the ranks' tensors along dimension 0, where their lengths may differ."""
        values = values if values.ndim else values[None]
        if self._rows == 0:  # These are the results of a spare batch.
            values = values[:0]

        # all_gather needs equal shapes, so each rank pads its rows to the largest count.
        counts = torch.cat(all_gather(torch.tensor(len(values), device=values.device), self._group)).tolist()
        padded = values.new_zeros((max(1, *counts), *values.shape[1:]))
        padded[: len(values)] = values
        parts = all_gather(padded, self._group)
        return torch.cat([part[:count] for part, count in zip(parts, counts, strict=True)])
