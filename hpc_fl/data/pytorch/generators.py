"""Seeds the generators that a data set and its transforms own, whose copies would repeat each other."""

import pickle
import random
from contextlib import suppress
from inspect import getattr_static
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset, get_worker_info

from hpc_fl.core.rng import key
from hpc_fl.data.pytorch.nesting import (
    attributes,
    held_objects,
    inner_rows,
    is_long_list,
    once_for_all_parties,
)
from hpc_fl.data.source import Int64Array

_KINDS: Final = (np.random.RandomState, np.random.Generator, torch.Generator, random.Random)
_GLOBAL: Final = (torch.default_generator, vars(np.random.mtrand)["_rand"], vars(random)["_inst"])
"""The global generators of torch, NumPy and :mod:`random`, which the loader seeds itself."""


class _Attribute(NamedTuple):
    """An attribute with a generator. ``seedable`` says that its owner has MONAI's ``set_random_state``."""

    owner: Any
    name: str
    stream: int
    seedable: bool


class OwnGenerators:
    """The generators in the attributes of a data set, of a ``collate_fn`` and of the objects they hold."""

    def __init__(self, dataset: Any, collate_fn: Any) -> None:
        self._dataset = dataset
        self._collate_fn = collate_fn
        self._found: dict[int, list[_Attribute]] = {}

    def seed(self, rows: Int64Array) -> None:
        """Seed the generators that ``rows`` may draw from, with the batch's seed of the global generators.

        Outside a worker, this covers only seedable transforms, since the script may use other generators too.
        """
        seed = torch.initial_seed()
        in_worker = get_worker_info() is not None
        for number, part in enumerate((self._collate_fn, *_parts(self._dataset, rows))):
            if id(part) not in self._found:
                self._found[id(part)] = _find(part)
            for owner, name, stream, seedable in self._found[id(part)]:
                if seedable or in_worker:
                    _seed(getattr(owner, name, None), key(seed, number, stream))

    def has_unseeded(self) -> bool:
        """Return whether the first row may draw from a generator that only workers seed."""
        parts = self._collate_fn, *_parts(self._dataset, np.zeros(1, np.int64))
        return any(not attribute.seedable for part in parts for attribute in _find(part))


def _parts(dataset: Any, rows: Int64Array) -> list[Any]:
    """Return the data sets that hold ``rows``. A ConcatDataset may have thousands of others."""
    inner = inner_rows(dataset, rows) if type(dataset) in (Subset, ConcatDataset) else {}
    return [part for child, child_rows in inner.values() for part in _parts(child, child_rows)] or [dataset]


@once_for_all_parties
def _find(root: Any) -> list[_Attribute]:
    """Return the attributes that hold a generator, in ``root`` and in the objects that it refers to."""
    # Generators in equal states share a stream: they keep an image's and its mask's transforms in step.
    streams = dict[bytes, int]()
    generators = list[_Attribute]()
    for owner in held_objects([root], with_long_lists=is_long_list(root)):
        # A long list gets a search of its own, which is cached, because all parties may share the list.
        if is_long_list(owner) and not is_long_list(root):
            generators += _find(owner)
        with suppress(Exception):  # A generator that is not found stays as in torch's DataLoader.
            values = attributes(owner)
            seedable = hasattr(type(owner), "set_random_state")
            if seedable:  # MONAI's transforms use their class's generator until they are seeded.
                values["R"] = getattr_static(owner, "R", None)
            for name, value in values.items():
                if type(value) in _KINDS and value not in _GLOBAL:
                    state = value.get_state().numpy() if isinstance(value, torch.Generator) else value
                    stream = streams.setdefault(pickle.dumps(state), len(streams))
                    generators.append(_Attribute(owner, name, stream, seedable))
    return generators


def _seed(generator: Any, seed: int) -> None:
    if isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    elif isinstance(generator, random.Random):
        generator.seed(seed)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    elif isinstance(generator, np.random.RandomState):
        if isinstance(bits := generator._bit_generator, np.random.MT19937):
            generator.seed(divmod(seed, 1 << 32))  # It takes a 64-bit seed only as two 32-bit words.
        else:
            generator.set_state(np.random.RandomState(type(bits)(seed)).get_state(legacy=False))
