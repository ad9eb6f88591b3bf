"""Converts the arguments of :func:`from_torch` to a :class:`Dataset` or to :class:`LocalData`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import islice
from numbers import Integral
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from hpc_fl.data.batch import TARGET_KEYS
from hpc_fl.data.loading.loader_options import LoaderOptions
from hpc_fl.data.loading.reading import describe
from hpc_fl.data.loading.seeded import has_drawn, seeded
from hpc_fl.data.local import LocalData, LocalParty, NamedParties
from hpc_fl.data.provenance import AS_GIVEN, Provenance, of_inferred_classes
from hpc_fl.data.pytorch import columns
from hpc_fl.data.pytorch.collate import Collator
from hpc_fl.data.pytorch.kinds import check_dataset, check_parties, is_factory, is_stream
from hpc_fl.data.pytorch.nesting import length_of, once_for_all_parties, sharing_findings
from hpc_fl.data.pytorch.sources import IterableSource, MapSource, about, probe
from hpc_fl.data.source import (
    Array,
    ArraySource,
    BatchSource,
    Dataset,
    GivenPair,
    Int64Array,
    Source,
    has_soft_labels,
    label_beyond,
    target_labels,
)
from hpc_fl.errors import DataError, few

_MOST_STREAMED_TEST_SAMPLES: Final = 100_000
_CHUNK: Final = 256
_READ_TOGETHER: Final = (
    "on_demand=False passes many samples through one collate_fn call or one seeded augmentation, so one "
    "sample can change others (leave on_demand out)"
)


class _ReadTogether(ArraySource):
    """Samples in memory that may depend on each other, through a ``collate_fn`` or shared random draws."""


@dataclass(frozen=True)
class Conversion:
    """The arguments of :func:`from_torch`, which describes them."""

    name: str
    train: Any
    test: Any
    collate_fn: Callable[[list[Any]], Any] | None
    labels: Any
    groups: Any
    classes: int | None
    sizes: Mapping[Any, int] | None
    loading: LoaderOptions
    test_collate_fn: Callable[[list[Any]], Any] | None = None

    def result(self) -> Dataset | LocalData:
        """Return the converted data. Raise DataError if an argument cannot be used."""
        for argument, function in (
            ("collate_fn", self.collate_fn),
            ("test_collate_fn", self.test_collate_fn),
        ):
            if function is not None and not callable(function):
                raise DataError(f"from_torch: {argument} is a {type(function).__name__}, not a function")
        if self.classes is not None and not (isinstance(self.classes, Integral) and self.classes > 0):
            raise DataError(f"from_torch: classes is {self.classes!r:.60}. Pass the number of classes.")
        return self._by_party() if isinstance(self.train, Mapping) else self._single()

    def _single(self) -> Dataset | LocalData:
        """Convert one training set, which the configured partition will divide."""
        if self.sizes is not None:
            raise DataError("from_torch: sizes is for {party: iterable data set}. Leave it out.")

        train = _opened(self.train, "the training set")
        test = None if self.test is None else _opened(self.test, "the test set", finite=True)
        names, (groups, test_groups) = self._groups(train, test)
        source = self._source(train, "the training set", self._collator(), self.labels, groups)
        if source is None:
            raise DataError("the training set has no samples")
        test_source = self._test_source(test, "the test set", test_groups)

        classes, provenance = self._classes({"the training set": source}, {"the test set": test_source})
        if isinstance(source, _ReadTogether):
            provenance = replace(provenance, across_parties=(*provenance.across_parties, _READ_TOGETHER))

        if test_source is None:  # a site of a run under data.local
            party = {self.name: LocalParty(source)}
            return LocalData(self.name, party, classes, provenance=provenance, loading=self.loading)
        return Dataset(
            self.name,
            source,
            test_source,
            classes,
            provenance=provenance,
            loading=self.loading,
            group_names=names,
        )

    def _groups(self, train: Any, test: Any) -> tuple[tuple[str, ...], Sequence[Int64Array | None]]:
        """Return the groups' names, if any, and the group numbers of the training and the test samples."""
        if self.groups is None:
            return (), (None, None)
        if is_stream(train):
            raise DataError("from_torch: an iterable data set has no groups. Pass {party: dataset} instead.")

        train_groups = columns.resolve(train, self.groups, "groups", "the training set")
        by_name = isinstance(self.groups, str) and test is not None
        test_groups = columns.find_column(test, self.groups) if by_name else None
        parts = [train_groups] if test_groups is None else [train_groups, test_groups]
        group_names = tuple(map(str, np.unique(np.concatenate(parts)).tolist()))
        numbers = columns.numbered(*parts)
        test_numbers = None if test_groups is None else numbers[1]
        return group_names, [numbers[0], test_numbers]

    def _by_party(self) -> LocalData:
        """Convert ``{party: dataset}`` to parties that a rank opens only if it hosts them."""
        names = check_parties(self.train, "train")
        if self.groups is not None:
            raise DataError(
                "from_torch: groups divides one data set, but the parties are given. Leave it out."
            )
        if self.labels is not None and not isinstance(self.labels, str | Mapping):
            raise DataError("from_torch: with {party: dataset}, labels must be a name or {party: labels}")
        for argument in ("test", "labels", "sizes"):
            given = getattr(self, argument)
            keys = check_parties(given, argument) if isinstance(given, Mapping) else ()
            if unknown := sorted(set(keys) - set(names)):
                raise DataError(f"from_torch: {argument} has the party {few(unknown)}, which train lacks")

        given_order = tuple(names)
        are_numbers = all(name.isdecimal() for name in names)
        names.sort(key=int if are_numbers else None)
        named = NamedParties(tuple(names), sizes=None, open=self._open)

        # Without factories, every data set exists already. Opening all of them now gives their sizes.
        if not any(map(is_factory, self.train.values())):
            opened = self._open(names)

            def select(hosted: Sequence[str]) -> LocalData:
                return replace(opened, parties={name: opened.parties[name] for name in hosted})

            sizes = tuple(len(party.train) for party in opened.parties.values())
            named = NamedParties(tuple(names), sizes, select)
        named = replace(named, given_order=given_order, datasets=self._at_hand(names))
        return LocalData(self.name, loading=self.loading, named=named)

    def _at_hand(self, names: Sequence[str]) -> dict[str | None, dict[str, Any]]:
        """Return the map-style data sets that were given as such, and not as functions, by owner and role."""

        def map_style(**roles: Any) -> dict[str, Any]:
            sized = {role: data for role, data in roles.items() if not is_stream(data) and length_of(data)}
            return {role: data for role, data in sized.items() if not isinstance(data, Mapping)}

        train = _by_name(self.train)
        test = _by_name(self.test)
        by_party = {name: map_style(train=train[name], test=test.get(name)) for name in names}
        return by_party | {None: map_style(test=self.test)}

    @sharing_findings()
    def _open(self, names: Sequence[str]) -> LocalData:
        """Open the named parties, and the shared test set."""
        train, test, labels, sizes = map(_by_name, (self.train, self.test, self.labels, self.sizes))
        parties = {}
        for name in names:
            dataset = _opened(train[name], f"party {name}")
            test_name = f"the test set of party {name}"
            if name in sizes and not (isinstance(sizes[name], Integral) and sizes[name] > 0):
                raise DataError(
                    f"party {name}: its entry in sizes is {sizes[name]!r}, not a positive integer"
                )
            if name in sizes and not is_stream(dataset):
                raise DataError(f"party {name}: sizes is for iterable data sets, and this one has a length")
            party_labels = self.labels if isinstance(self.labels, str) else labels.get(name)
            source = self._source(
                dataset, f"party {name}", self._collator(), party_labels, weight=sizes.get(name)
            )
            if source is None:
                raise DataError(f"party {name} has no training samples. Leave it out.")
            test_set = None if test.get(name) is None else _opened(test[name], test_name, finite=True)
            parties[name] = LocalParty(source, self._test_source(test_set, test_name))

        classes, provenance = self._classes(
            {f"party {name}": party.train for name, party in parties.items()},
            {f"the test set of party {name}": party.held_out for name, party in parties.items()}
            | {"the test set": self._shared_test},
        )
        if any(isinstance(party.train, _ReadTogether) for party in parties.values()):
            provenance = replace(provenance, within_party=(_READ_TOGETHER,))
        return LocalData(
            self.name, parties, classes, self._shared_test, provenance=provenance, loading=self.loading
        )

    @cached_property
    def _shared_test(self) -> Source | None:
        if self.test is None or isinstance(self.test, Mapping):
            return None
        return self._test_source(_opened(self.test, "the test set", finite=True), "the test set")

    def _test_source(self, dataset: Any, name: str, groups: Int64Array | None = None) -> Source | None:
        if dataset is None:
            return None
        has_column = isinstance(self.labels, str) and columns.find_column(dataset, self.labels) is not None
        labels = self.labels if has_column else None
        return self._source(dataset, name, self._collator().of_tests(), labels, groups)

    def _source(
        self,
        dataset: Any,
        name: str,
        collate: Collator,
        labels: Any,
        groups: Int64Array | None = None,
        weight: int | None = None,
    ) -> Source | None:
        """Return the source of one data set, or None if it has no samples."""
        if is_stream(dataset):
            if self.loading.on_demand is False:
                raise DataError(f"{name}: on_demand=False cannot keep an iterable data set in memory")
            with about(name):
                return IterableSource(dataset, collate, weight or length_of(dataset))
        if not len(dataset):
            return None

        if labels is None:
            values = columns.find_labels(dataset)
        else:
            values = columns.resolve(dataset, labels, "labels", name)
        with about(name):
            # A plain TensorDataset is served from its tensors, without collating.
            as_arrays = collate.collate_fn is None and labels is None and not self.loading.on_demand
            if as_arrays and (pair := _tensor_pair(dataset)) is not None:
                x, y = (part.detach().cpu().numpy() for part in pair)
                return ArraySource(x, y, groups, given=GivenPair())
            on_demand = self.loading.on_demand is not False  # None, the default, counts as True here.
            source = MapSource(
                dataset, collate, values, groups, labels_given=labels is not None, renewed=on_demand
            )
        if on_demand:
            return source
        probe({name: source}, for_workers=False)
        with about(name):
            return _in_memory(
                source, collated=collate.collate_fn is not None, labels_given=labels is not None
            )

    def _collator(self) -> Collator:
        target_key = self.labels if isinstance(self.labels, str) else None
        # A column that may also hold the targets must reach the batch.
        is_only_groups = isinstance(self.groups, str) and self.groups not in (*TARGET_KEYS, target_key)
        group_key = self.groups if is_only_groups else None
        return Collator(
            self.collate_fn, target_key, group_key=group_key, test_collate_fn=self.test_collate_fn
        )

    def _classes(
        self, train: Mapping[str, Source], test: Mapping[str, Source | None]
    ) -> tuple[int | None, Provenance]:
        """Probe the sources, and return the number of classes: as given, as declared or from the labels."""
        tested = {name: source for name, source in test.items() if source is not None}
        sources = {**train, **tested}
        probe(sources, for_workers=self.loading.workers > 0)
        declared = {name: getattr(source, "class_names", None) for name, source in sources.items()}
        columns.same_class_names(declared)
        counted = [
            names for names in declared.values() if names and not isinstance(names, columns.ReaderClasses)
        ]
        names = max(counted, key=len, default=None)
        labels = {name: target_labels(source) for name, source in sources.items()}
        class_counts = {name: int(values.max()) + 1 for name, values in labels.items() if values is not None}
        with_floats = [source for source in sources.values() if not _has_integer_targets(source)]
        integers = not with_floats
        if self.classes is not None and not all(map(has_soft_labels, with_floats)):
            raise DataError(
                f"from_torch: classes={self.classes}, but the targets are floats. Give the labels as int64, "
                "or leave classes out for a regression."
            )

        # The number is given, or the data sets declare the names of the classes that the model learns.
        if self.classes is not None or (names and integers and all(map(_learns_classes, train.values()))):
            classes = int(self.classes or len(names or ()))
            for name, values in labels.items():
                if (top_label := label_beyond(values, classes)) is not None:
                    raise DataError(f"{name} has the label {top_label}, but there are {classes} classes")
            return classes, AS_GIVEN

        # Otherwise the largest label decides, provided that every training set has labels.
        if not class_counts or not train.keys() <= class_counts.keys():
            return None, AS_GIVEN
        classes = max(class_counts.values())
        in_test = max((class_counts.get(name, 0) for name in tested), default=0)
        return classes, of_inferred_classes(classes, in_test, "pass classes to from_torch")


def _has_integer_targets(source: Source) -> bool:
    return source.rows(np.empty(0, np.int64))[1].dtype.kind == "i"


def _learns_classes(source: Source) -> bool:
    """Return whether the targets are the source's labels, or one class per sample if it has no labels."""
    if source.labels is not None:
        return target_labels(source) is not None
    return isinstance(source, BatchSource) and source.one_class_per_sample


def _by_name(given: Any) -> dict[str, Any]:
    return {str(party): value for party, value in given.items()} if isinstance(given, Mapping) else {}


def _opened(given: Any, name: str, *, finite: bool = False) -> Any:
    """Return the checked data set, calling its factory if it has one. With ``finite``, a stream is listed."""
    try:
        dataset = given() if is_factory(given) else given
        check_dataset(dataset, name)
        if not (finite and is_stream(dataset)):
            return dataset
        with seeded(0):
            samples = list(islice(dataset, _MOST_STREAMED_TEST_SAMPLES + 1))
    except DataError:
        raise
    except Exception as error:
        raise DataError(f"{name} cannot be opened: {describe(error)}") from error
    if len(samples) > _MOST_STREAMED_TEST_SAMPLES:
        raise DataError(
            f"{name} is iterable and has more than {_MOST_STREAMED_TEST_SAMPLES} samples, which would all be "
            "kept in memory. Pass a part of it, or a map-style data set."
        )
    return samples


def _tensor_pair(dataset: Any) -> tuple[Tensor, Tensor] | None:
    """Return (x, y) if the data set only indexes two tensors that an ArraySource serves unchanged."""
    if type(dataset) is Subset:
        pair = once_for_all_parties(_tensor_pair)(dataset.dataset)
        rows = torch.from_numpy(np.asarray(dataset.indices).astype(np.int64))
        return None if pair is None else (pair[0][rows], pair[1][rows])
    if type(dataset) is ConcatDataset:
        pairs = [pair for part in dataset.datasets if (pair := _tensor_pair(part)) is not None]
        forms = {tuple((part.shape[1:], part.dtype) for part in pair) for pair in pairs}
        if len(pairs) < len(dataset.datasets) or len(forms) > 1:
            return None
        return torch.cat([x for x, _ in pairs]), torch.cat([y for _, y in pairs])
    if type(dataset) is not TensorDataset or len(dataset.tensors) != 2:
        return None
    x, y = dataset.tensors
    floats = (torch.float32, torch.float64)
    plain_targets = y.dtype in floats or (y.dim() == 1 and not y.is_floating_point())
    return (x, y) if x.dim() > 1 and x.dtype in (*floats, torch.int64) and plain_targets else None


def _in_memory(source: MapSource, *, collated: bool, labels_given: bool) -> ArraySource:
    """Read every sample once, with seeds that are the same on every rank.

    The result is a :class:`_ReadTogether` if the user's function ``collated`` the samples, or if reading them
    drew random numbers.
    """
    parts: list[tuple[Array, Array]] = []
    together = collated
    exact = source.in_float64()  # The arrays round the samples when they serve them.
    exact = exact.unrounded() or exact
    for start in range(0, len(source), _CHUNK):
        with seeded(start):
            parts.append(exact.rows(np.arange(start, min(start + _CHUNK, len(source)))))
            together |= has_drawn(start)
    if len({(x.shape[1:], y.shape[1:]) for x, y in parts}) > 1:
        raise DataError("on_demand=False needs samples of one shape. Pad them all to the same size.")

    x, y = (np.concatenate(column) for column in zip(*parts, strict=True))
    source_type = _ReadTogether if together else ArraySource
    arrays = source_type(x, y[:, 0] if source.flat_targets else y, source.groups, given=source.pair)
    arrays.soft_labels = source.soft_labels
    arrays.coded_labels = source.coded_labels
    are_targets = source.labels_are_targets and arrays.labels is not None
    if labels_given and not (are_targets or _divide_alike(source.labels, arrays.labels)):
        raise DataError(
            "on_demand=False partitions by the targets, but labels differs from them. Use groups."
        )
    return arrays


def _divide_alike(first: Int64Array | None, second: Int64Array | None) -> bool:
    """Return whether two labellings put the same samples together, whatever their numbers."""
    if first is None or second is None:
        return False
    pairs = np.unique(np.stack([first, second]), axis=1)  # (2, distinct pairs)
    return len(np.unique(first)) == len(np.unique(second)) == pairs.shape[1]
