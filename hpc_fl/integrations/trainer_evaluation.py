"""Trainer's evaluation over the rows of all parties, whose validation sets may differ.

A party is a group of ranks, and ``inside`` is this party's process group. ``differ(value)`` is a collective
that returns whether the value differs between any two ranks.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from contextlib import contextmanager
from functools import partial
from itertools import chain, cycle, islice
from typing import Any, Final

import torch
from torch import Tensor
from torch import distributed as dist
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from hpc_fl.errors import ConfigError
from hpc_fl.integrations.packages import import_framework
from hpc_fl.integrations.parties import PartyTraining, of_all_ranks
from hpc_fl.integrations.shared_data import fixed_seed, party_digest

_TRANSFORMERS: Final = import_framework("transformers")
_ACCELERATE: Final = import_framework("accelerate")
UNDIVIDED: Final = "hpc_fl_undivided"
"""The attribute of a prepared loader with the loader that Accelerate was given."""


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

    A set that all parties have is divided among all ranks, and any other among the ranks of its party.
    """

    def __init__(self, trainer: Any, training: PartyTraining, inside: dist.ProcessGroup) -> None:
        self._trainer = trainer
        self._differ = training.differ
        self._inside = inside
        self._digests: dict[str, tuple[Any, bytes]] = {}
        """The latest data set of each metric prefix, and its hash."""
        self._lacks_set = False
        """Whether only other parties have the set that is being evaluated."""
        trainer.accelerator.prepare_data_loader = partial(_prepare, trainer.accelerator.prepare_data_loader)
        trainer.evaluate = partial(self._evaluate, trainer.evaluate)
        trainer.evaluation_loop = partial(self._loop, trainer.evaluation_loop)

    def _evaluate(self, evaluate: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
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
            with replaced(self, "_lacks_set", suffix not in local_sets):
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
        if as_objects and not is_own:
            return loop(dataloader, description, *args, **kwargs)

        # `group` divides the rows, and `receivers` gather the results. None means all ranks. Predictions on a
        # party's own set stay in that party.
        group = self._inside if is_own else None
        receivers = group if description == "Prediction" else None
        batches = [] if self._lacks_set else self._batches(dataloader, group)
        steps = _Lockstep(trainer, dataloader, batches, receivers)

        # A party with an empty set gets no predictions, on which compute_metrics could run.
        undivided = getattr(dataloader, UNDIVIDED, None)
        gets_no_rows = (
            receivers is not None and _TRANSFORMERS.trainer_utils.has_length(undivided) and not undivided
        )
        gather = partial(steps.gather, repeats=trainer.args.eval_batch_size, as_objects=as_objects)
        with (
            replaced(trainer.accelerator, "gather", steps.gather),
            replaced(trainer, "gather_function", gather),
            replaced(trainer, "compute_metrics", None if gets_no_rows else trainer.compute_metrics),
            replaced(trainer.args, "average_tokens_across_devices", False),
        ):
            return loop(steps, description, *args, **kwargs)

    def _is_own(self, loader: Any, name: str) -> bool:
        """Return whether the parties' data sets differ (collective). An unprepared loader is not divided."""
        if self._inside.size() == dist.get_world_size() or not hasattr(loader, UNDIVIDED):
            return False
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
            digest = party_digest(self._batches(loader, self._inside), self._inside)
            self._digests[name] = source, digest
        return self._differ(digest)

    def _batches(self, prepared: Any, group: dist.ProcessGroup | None) -> Iterable[Any]:
        """Return this rank's batches, without the repeated rows by which Accelerate would bias the loss."""
        loader = getattr(prepared, UNDIVIDED, None)
        rank = dist.get_rank(group)
        ranks = dist.get_world_size(group)
        if loader is None:
            return chain(prepared)
        if isinstance(loader.dataset, IterableDataset) or loader.batch_sampler is None:
            return islice(chain(loader), rank, None, ranks)  # With chain, the loader starts only when used.

        sampler = loader.batch_sampler
        if self._trainer.accelerator.split_batches and loader.batch_size:
            sampler = BatchSampler(loader.sampler, max(1, loader.batch_size // ranks), loader.drop_last)
        with fixed_seed():
            indices = list(islice(sampler, rank, None, ranks))
        kept = "collate_fn", "num_workers", "pin_memory", "worker_init_fn", "multiprocessing_context"
        options = {name: getattr(loader, name) for name in kept}
        return DataLoader(loader.dataset, batch_sampler=indices, **options)


def _prepare(prepare: Callable[..., Any], data_loader: Any, *args: Any, **kwargs: Any) -> Any:
    """Let Accelerate prepare a loader, and attach the original to the result."""
    prepared = prepare(data_loader, *args, **kwargs)
    if prepared is not data_loader:
        setattr(prepared, UNDIVIDED, data_loader)
    return prepared


def _any_batch(prepared: Any) -> Any:
    """Return a loader's first batch, with repeated rows if ``drop_last`` leaves none. None means no rows."""
    loader = getattr(prepared, UNDIVIDED, prepared)
    with fixed_seed():
        batch = next(iter(loader), None)
        if batch is None and getattr(loader, "batch_size", None):
            rows = next(iter(DataLoader(loader.dataset, loader.batch_size, collate_fn=list)), None)
            return loader.collate_fn(list(islice(cycle(rows), loader.batch_size))) if rows else None
    return batch


class _Lockstep:
    """Stands in for a prepared loader, and gives every rank as many steps, because each step is collective.

    A rank that has run out of batches evaluates a spare one, whose results :meth:`gather` drops.
    """

    remainder = 0
    """Tells Accelerate to drop no rows of the last step."""

    def __init__(
        self, trainer: Any, loader: Any, batches: Iterable[Any], receivers: dist.ProcessGroup | None
    ) -> None:
        self._trainer = trainer
        self._accelerator = trainer.accelerator
        self._loader = loader
        self._batches = batches
        self._receivers = receivers
        self._rows: int | None = None
        """The rows of this step that count. None means all."""
        self.end_of_dataloader = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._batches if isinstance(self._batches, Sized) else self._loader)

    def _anywhere(self, condition: bool) -> bool:
        count = torch.tensor(int(condition), device=self._accelerator.device)
        dist.all_reduce(count)
        return bool(count)

    def _or_training_batch(self, spare: Any) -> Any:
        """Return ``spare``, or else own training rows with the other ranks' columns (collective)."""
        # The keys of the first batch that any rank has. A rank without a mapping sends False.
        local_columns = isinstance(spare, Mapping) and list(spare)
        columns = next(filter(None, of_all_ranks(local_columns)), None)
        rows = self._trainer.train_dataset
        # Reading from a stream could take rows away from the training.
        if spare is None and columns and rows is not None and not isinstance(rows, IterableDataset):
            batch = _any_batch(self._trainer.get_test_dataloader(rows))
            if isinstance(batch, Mapping) and set(columns) <= set(batch):
                spare = {name: batch[name] for name in columns}

        if ranks := [rank for rank, lacks in enumerate(of_all_ranks(spare is None)) if lacks]:
            raise ConfigError(
                f"The ranks {ranks} have no row to evaluate, and no indexable training set with the same "
                "columns to keep them in step with the others. Give each party a row."
            )
        return spare

    def __iter__(self) -> Iterator[Any]:
        batches = iter(self._batches)
        batch = next(batches, None)
        spare = _any_batch(self._loader) if batch is None else batch
        self.end_of_dataloader = not self._anywhere(batch is not None)
        if not self.end_of_dataloader and self._anywhere(spare is None):
            spare = self._or_training_batch(spare)

        self._accelerator.gradient_state._add_dataloader(self)
        try:
            while not self.end_of_dataloader:
                # Look one batch ahead, because Accelerate must know during a step whether it is the last.
                next_batch = next(batches, None)
                self.end_of_dataloader = not self._anywhere(next_batch is not None)
                self._rows = 0 if batch is None else _TRANSFORMERS.trainer_pt_utils.find_batch_size(batch)
                yield _ACCELERATE.utils.send_to_device(
                    spare if batch is None else batch, self._accelerator.device
                )
                batch = next_batch
        finally:
            self._rows = None
            self._accelerator.gradient_state._remove_dataloader(self)

    def gather(self, tensor: Any, repeats: int | None = None, *, as_objects: bool = False) -> Any:
        """Concatenate the ranks' nested tensors.

        Trainer repeats a batch's loss ``repeats`` times, even for a short batch. The surplus is dropped.
        """
        if as_objects and isinstance(tensor, list):
            return list(chain(*of_all_ranks([] if self._rows == 0 else tensor, self._receivers)))
        return _ACCELERATE.utils.recursively_apply(self._gather_rows, tensor, repeats)

    def _gather_rows(self, values: Tensor, repeats: int | None) -> Tensor:
        """Concatenate the receivers' tensors along dimension 0, where their lengths may differ."""
        values = values if values.ndim else values[None]
        # Drop the results of a spare batch, and the surplus copies of a repeated loss.
        if self._rows == 0 or values.shape == (repeats,):
            values = values[: self._rows]

        # all_gather needs equal shapes, so each rank pads its rows to the largest count.
        counts = torch.cat(self._all_gather(torch.tensor([len(values)], device=values.device))).tolist()
        padded = values.new_zeros((max(1, *counts), *values.shape[1:]))
        padded[: len(values)] = values
        return torch.cat([part[:count] for part, count in zip(self._all_gather(padded), counts, strict=True)])

    def _all_gather(self, values: Tensor) -> list[Tensor]:
        parts = [torch.empty_like(values) for _ in range(dist.get_world_size(self._receivers))]
        dist.all_gather(parts, values, self._receivers)
        return parts
