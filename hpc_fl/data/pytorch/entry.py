"""The entry point for torch's and Hugging Face's data sets."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from hpc_fl.data.loading.loader_options import LoaderOptions
from hpc_fl.data.local import LocalData
from hpc_fl.data.source import Dataset


def from_torch(
    train: Any,
    test: Any = None,
    *,
    collate_fn: Callable[[list[Any]], Any] | None = None,
    test_collate_fn: Callable[[list[Any]], Any] | None = None,
    labels: Any = None,
    groups: Any = None,
    classes: int | None = None,
    sizes: Mapping[Any, int] | None = None,
    workers: int = 0,
    prefetch: int = 2,
    pin_memory: bool = True,
    on_demand: bool | None = None,
    name: str = "torch data",
) -> Dataset | LocalData:
    """Wrap torch or Hugging Face data sets, whose batches a run then reads on demand.

    A few samples of each data set are decoded here, to learn the form of a batch. A collated batch is a
    tuple ``(inputs, ..., targets)`` or a dictionary with its targets under ``labels`` or ``label``. It may
    also be, or hold, an object with a method ``to``, such as PyG's ``Batch``, whose ``y`` are the targets. A
    sample may have any number of rows, as with crops, nodes or packed sequences. With both of your
    own functions and ``training.batches: loader``, a batch may have any form.

    Parties are numbered in the sorted order of their keys, and weighted as ``strategy.weighting`` says.
    If the groups are numbers, a number in the weights or in ``export --party`` is read as an id first.
    A party's function must always return the same samples, and all ranks must split the data alike.

    A resumed run notices other party names, sizes and labels, but compares the inputs of only four samples,
    and none of an iterable data set. Under ``data.local`` and ``data.online`` it compares nothing.

    Before each batch, the global generators of torch, NumPy and ``random`` are seeded from the seed, party,
    round and step. Augmentation is therefore new in every epoch, and independent of workers, ranks and
    resuming. The same holds for transforms with ``set_random_state``, such as MONAI's. Other generators in
    the attributes of a map-style data set or of its transforms are seeded for each batch only in workers.

    With an iterable data set, each round continues where the party stopped. An iterable test set is kept in
    memory, and may have at most 100,000 samples. A resumed run reads each stream again up to its saved
    position. The order repeats only if shuffling uses the global generators, or one that ``__iter__`` seeds.
    Modes that train in a background thread skip the samples of unfinished work.

    The ``vmap`` executor, the ``cocoa`` solver, ``partition: vertical`` and ``data.augment`` need
    ``on_demand=False``, which keeps all samples in memory and freezes augmentation. Distillation and
    ``partition: features`` need inputs that are one tensor of a fixed shape.

    Args:
        train: One map-style data set, which the configured partition divides, or ``{party: dataset}``, which
            defines the parties. A party's data set may be iterable, or a function that returns the data set
            and that only the party's rank calls.
        test: One test set for all parties, or ``{party: dataset}``, which may lack some parties. Only a site
            of a run under ``data.local`` may have none.
        collate_fn: Makes a batch of a list of samples, as in torch's DataLoader. If it turns class labels
            into probabilities, as MixUp does, the task is still classification.
        test_collate_fn: Takes the place of ``collate_fn`` for the test samples. Pass torch's
            ``default_collate`` to score them without MixUp.
        labels: The labels by which partitions divide ``train``: the name of a column or attribute, one value
            per sample, or ``{party: values}``. By default they come from ``targets`` or a label column.
        groups: The owner of each sample for the ``natural`` partition, as a name or one value per sample.
            A party that is one whole group has the group's name. If ``collate_fn`` fails on the named
            column, it gets the samples without that column.
        classes: The number of classes. By default it comes from the data set's class names or its labels.
        sizes: For iterable data sets, the number of samples by which each party is weighted. By default this
            is the data set's length, and parties without a length have equal weights.
        workers: The number of worker processes of each rank, which serve all its parties and rounds.
        prefetch: The number of batches that each worker reads ahead.
        pin_memory: Whether batches for a GPU pass through page-locked memory.
        on_demand: False reads every sample once and keeps it in memory, without fresh augmentation. By
            default only a plain ``TensorDataset(x, y)`` is kept in memory. True reads that on demand too.
        name: The data set's name in logs and reports.

    Returns:
        The ``dataset`` argument of :func:`hpc_fl.train`. A function that ``data.name`` names may return it.

    Raises:
        DataError: If a data set has the wrong type, cannot be read or collated, or numbers its classes
            differently from the others. The message names the party.

    Example:
        ```python
        data = hpc_fl.from_torch(train_set, test_set, collate_fn=collate, workers=4)
        result = hpc_fl.train(config, model=make_model, dataset=data)
        ```
    """
    from hpc_fl.data.pytorch.convert import Conversion

    loading = LoaderOptions(workers=workers, prefetch=prefetch, pin_memory=pin_memory, on_demand=on_demand)
    conversion = Conversion(
        name, train, test, collate_fn, labels, groups, classes, sizes, loading, test_collate_fn
    )
    return conversion.result()
