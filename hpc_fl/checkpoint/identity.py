"""Recognises the model that wrote a checkpoint.

A checkpoint holds the trained values as one flat vector, and the frozen weights come from the user's model
function. A model with other trainable layers or another base would load the vector without complaint.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from math import isclose, prod
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import torch
from pydantic import TypeAdapter
from torch import Tensor

from hpc_fl.checkpoint.agreement import all_problems
from hpc_fl.checkpoint.files import DamagedError
from hpc_fl.checkpoint.frozen import FROZEN
from hpc_fl.checkpoint.layout import folder_name
from hpc_fl.checkpoint.lazy import byte_chunks, materialize
from hpc_fl.checkpoint.separate import SeparateStores
from hpc_fl.checkpoint.store import CheckpointStore, Snapshot, read_manifest
from hpc_fl.checkpoint.tensor_file import open_tensors
from hpc_fl.comm.control import allgather_json
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import CHECKPOINTS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.flat import FlatModel
from hpc_fl.core.packed import inner_tensors, is_packed
from hpc_fl.core.slots import named_tensors
from hpc_fl.errors import CheckpointError, few

_KEY: Final = "model"
_WRAPPERS: Final = re.compile(r"(?<![^.])(_orig_mod|_checkpoint_wrapped_module)\.")
"""What torch.compile and activation checkpointing add to a name. A resumed run may add or drop them."""
_BUFFER_TOLERANCE: Final = 1e-5
_MEMBER: Final = re.compile(r"^members\.\d+\.")
"""What an ensemble's model file adds to a name."""
_OTHER_VALUES: Final = "the frozen"
"""The start of the difference that is listed last, and that the stored weights can remove."""

Digest = int | list[float]
"""The checksum of a tensor's bytes, or two sums over a floating-point buffer."""


@dataclass(frozen=True)
class ModelIdentity:
    """The unsplit model's tensors, described so that no split over devices or ranks makes a difference.

    Attributes:
        trained: The shapes of the parameters and averaged buffers in the flat vector, by name and in order.
        frozen: The digests of the frozen parameters and the constant buffers of the ``state_dict``.
        buffers: The names of the buffers among these.
    """

    trained: Mapping[str, list[int]]
    frozen: Mapping[str, Digest]
    buffers: frozenset[str] = frozenset()

    @classmethod
    def of(cls, model: FlatModel, party: Transport | None) -> Self:
        """Describe a model, which reads its frozen weights once. All ranks of ``party`` must call this."""
        # A meta tensor has no values on this rank, and a non-persistent buffer is no part of the weights.
        saved = model.module.state_dict().keys()
        buffers = dict(model.module.named_buffers())
        plain_saved = set(map(_plain, saved))
        frozen = {
            _plain(name): _digest(tensor, is_buffer=name in buffers)
            for name, tensor in model.frozen().items()
            if not tensor.is_meta and (name not in buffers or _plain(name) in plain_saved)
        }
        trained = {segment.name: list(segment.shape) for segment in (*model.segments, *model.buffer_segments)}

        # Each rank of a split model knows only its own layers.
        if party is not None:
            for rank_trained, rank_frozen in allgather_json(party, (trained, frozen)):
                trained = trained | rank_trained
                frozen = frozen | rank_frozen

        in_order = {_plain(name): trained[name] for name in named_tensors(model.module) if name in trained}
        return cls(in_order, dict(sorted(frozen.items())), frozenset(frozen) & set(map(_plain, buffers)))

    def is_trained(self, name: str) -> bool:
        """Return whether the module's tensor of this name is in the flat vector."""
        return _plain(name) in self.trained

    def is_frozen(self, name: str) -> bool:
        """Return whether the module's tensor of this name is frozen or constant."""
        return _plain(name) in self.frozen

    def frozen_label(self, keys: Sequence[str]) -> str:
        """Return 16 hexadecimal digits that tell these frozen weights, under these keys, from any others."""
        # The sums over a buffer vary in their last digits from machine to machine.
        digests = [value if isinstance(value, int) else f"{value[0]:.4g}" for value in self.frozen.values()]
        return sha256(repr((list(keys), digests)).encode()).hexdigest()[:16]

    def meta(self) -> dict[str, Any]:
        """Return the entry of a checkpoint's metadata."""
        trained = list(self.trained.items())
        buffers = sorted(self.buffers)
        return {_KEY: {"trained": trained, "frozen": self.frozen, "buffers": buffers}}


class StoredTensors(NamedTuple):
    """The roles of a model's tensors in a checkpoint, which decide where trial passes leave a choice.

    Attributes:
        shared: The names in the flat vector. Formats 1 and 2 record none.
    """

    shared: list[str]

    def shared_among(self, names: Collection[str]) -> frozenset[str]:
        """Return those of the module's tensor ``names`` that are in the flat vector."""
        shared = set(self.shared)
        return frozenset(name for name in names if _plain(name) in shared)


def stored_tensors(root: Path, meta: Mapping[str, Any]) -> StoredTensors | None:
    """Read the roles from a commit's ``meta``, or else from the newest intact manifest in ``root``."""
    round_ = 0  # It is needed only for an error message.
    if not meta:
        for round_ in reversed(CheckpointStore(root).rounds()):
            with suppress(DamagedError):
                meta = read_manifest(root / folder_name(round_)).meta
                break
    if not meta:
        return None
    if _KEY in meta:
        identity = _stored_identity(meta[_KEY], round_)
        return StoredTensors(list(identity.trained))
    return StoredTensors([_plain(name) for name, _ in meta.get("layout") or ()])


class StoredFrozen:
    """The frozen tensors that a run began with, as far as the checkpoints in ``root`` hold them.

    ``meta`` is the metadata of a commit that is newer than the checkpoints, or an empty mapping.
    """

    def __init__(self, root: Path, meta: Mapping[str, Any]) -> None:
        store = CheckpointStore(root)
        files = sorted(root.glob("frozen-*.safetensors"))
        round_ = 0
        # Add the newest intact model file. Its round is needed only for an error message.
        for round_ in reversed(store.rounds()):
            if (file := store.model_file(round_)) is not None:
                files = [*files, file]
                meta = meta or read_manifest(file.parent).meta
                break

        # Up to format 6 there are no digests, and the model file says which values the run had.
        self._digests = _stored_identity(meta[_KEY], round_).frozen if _KEY in meta else None
        # The candidates for each key, of which the model file's comes last.
        self._tensors: dict[str, list[Tensor]] = {}
        if meta:
            for file in files:
                # With a damaged file, the resume is refused later, unless it needs nothing of that file.
                with suppress(DamagedError):
                    for key, tensor in open_tensors(file).items():
                        for alias in {key, _MEMBER.sub("", key)}:
                            self._tensors.setdefault(_plain(alias), []).append(tensor)

    def replacement(self, name: str, key: str, present: Tensor, *, is_buffer: bool) -> Tensor | None:
        """Return the stored tensor that should replace the module's ``present`` tensor, or None.

        ``name`` is the tensor's name in the module, and ``key`` its key in the files. The result is None if
        ``present`` already has the values that the run began with, or if no file has these values.
        """
        stored = self._tensors.get(_plain(key), [])
        digest = partial(_digest, is_buffer=is_buffer)
        stored = [
            tensor for tensor in stored if (tensor.shape, tensor.dtype) == (present.shape, present.dtype)
        ]
        if not stored:
            return None

        wanted = digest(stored[-1]) if self._digests is None else self._digests.get(_plain(name))
        if wanted is None or _same(wanted, digest(present)):
            return None
        return next((tensor for tensor in stored if _same(wanted, digest(tensor))), None)


def require_same_model(
    model: ModelIdentity,
    snapshot: Snapshot,
    store: CheckpointStore | SeparateStores,
    world: Transport,
    *,
    load_frozen: bool = False,
) -> None:
    """Check that ``model`` wrote the snapshot, as far as that has recorded it. Every rank must call this.

    ``load_frozen`` is the value of ``checkpoint.load_frozen``, on which the error's advice depends.

    Raises:
        CheckpointError: On every rank, with the names of the tensors that differ.
    """
    if (stored := snapshot.meta.get(_KEY)) is not None:
        differences = _differences(_stored_identity(stored, snapshot.round), model)
    else:
        # Format 6 and older have no description. Rank 0 alone compares the stored weights instead.
        file = store.model_file(snapshot.round) if world.rank == 0 else None
        differences = _earlier_differences(snapshot, {} if file is None else open_tensors(file), model)
    problem = "; ".join(differences)
    problems_of_ranks = all_problems(declare(world, CHECKPOINTS), problem, "the model differs")
    if not problems_of_ranks:
        return

    problem = problem or problems_of_ranks
    advice = ""
    if problem.startswith(_OTHER_VALUES):
        is_left_out = FROZEN in snapshot.meta and snapshot.meta[FROZEN]["file"] is None
        if load_frozen or is_left_out:
            advice = (
                " The run folder has no copy of these weights that fits. If they are initialised at random, "
                "call torch.manual_seed before you load the model of the new run."
            )
        else:
            advice = (
                " If these weights are initialised at random, set checkpoint.load_frozen=true to resume "
                "with the stored ones."
            )
    raise CheckpointError(
        f"the checkpoint of round {snapshot.round} belongs to another model: {problem}. Resume with the "
        f"model that the run began with, or start a new run in another folder.{advice}"
    )


def _stored_identity(stored: Any, round_: int) -> ModelIdentity:
    """Read the description in a checkpoint's metadata, which is the same on every rank."""
    try:
        return TypeAdapter(ModelIdentity).validate_python({**stored, "trained": dict(stored["trained"])})
    except KeyError, TypeError, ValueError:
        raise CheckpointError(
            f"the checkpoint of round {round_} is damaged: its description of the model cannot be read. "
            "Remove it to resume from the one before."
        ) from None


def _differences(stored: ModelIdentity, model: ModelIdentity) -> Iterator[str]:
    """Yield a phrase for each difference between the models. Different frozen values come last."""
    yield from _name_differences("trains", stored.trained, model.trained)
    if stored.trained.keys() != model.trained.keys():
        return  # The frozen tensors then differ in the same names.
    for name, shape in stored.trained.items():
        if shape != model.trained[name]:
            yield f"{name} had the shape {tuple(shape)}, and now has {tuple(model.trained[name])}"
            return
    if list(stored.trained) != list(model.trained):
        moved = [old for old, new in zip(stored.trained, model.trained, strict=True) if old != new]
        yield f"the model defines {few(moved)} in another order"

    # A buffer may come or go without a change of the weights, as with another version of a library.
    buffers = stored.buffers | model.buffers
    before = [name for name in stored.frozen if name not in buffers]
    now = [name for name in model.frozen if name not in buffers]
    yield from _name_differences("has the frozen", before, now)
    yield from _value_differences(stored.frozen, model.frozen)


def _earlier_differences(
    snapshot: Snapshot, state_dict: Mapping[str, Tensor], model: ModelIdentity
) -> Iterator[str]:
    """Compare a checkpoint of format 6 or older, by its flat layout and by the model that it holds."""
    tensors = {_plain(name): tensor for name, tensor in state_dict.items()}
    # Format 1 had constant buffers in its flat vector, and the first formats recorded no layout.
    layout = snapshot.meta.get("layout") if snapshot.format > 1 else None
    if layout:
        # The layout has a pair (name, end in the flat vector) for each tensor.
        starts = [0, *(stop for _, stop in layout)]
        sizes = {_plain(name): stop - start for (name, stop), start in zip(layout, starts, strict=False)}
        yield from _name_differences("trains", sizes, model.trained)
        for name, size in sizes.items():
            if name not in model.trained:
                continue
            shape = model.trained[name]
            if prod(shape) != size or (name in tensors and list(tensors[name].shape) != shape):
                yield f"{name} now has another shape, {tuple(shape)}"
                return

    frozen = (name for name in model.frozen if name in tensors)
    stored = {name: _digest(tensors[name], is_buffer=name in model.buffers) for name in frozen}
    yield from _value_differences(stored, model.frozen)


def _name_differences(verb: str, stored: Collection[str], now: Collection[str]) -> Iterator[str]:
    if lost := [name for name in stored if name not in now]:
        yield f"only the stored model {verb} {few(lost)}"
    if added := [name for name in now if name not in stored]:
        yield f"only the present model {verb} {few(added)}"


def _value_differences(stored: Mapping[str, Digest], now: Mapping[str, Digest]) -> Iterator[str]:
    if changed := [name for name in stored if name in now and not _same(stored[name], now[name])]:
        yield f"{_OTHER_VALUES} {few(changed)} had other values"


def _digest(tensor: Tensor, *, is_buffer: bool) -> Digest:
    """Summarise a tensor. A buffer gets a tolerance, since machines round a table of sines differently."""
    if is_buffer and tensor.is_floating_point() and not is_packed(tensor):
        # A mask may hold infinities. The weights make the second sum depend on the order of the values.
        values = materialize(tensor).detach().cpu().double().flatten()
        values = values.nan_to_num(nan=0.0, posinf=1.0, neginf=-1.0)
        weights = torch.linspace(0, 1, len(values), dtype=torch.float64, device="cpu")
        return [float(values.abs().sum()), float(values @ weights)]
    checksum = 0
    for inner in inner_tensors(tensor):
        for chunk in byte_chunks(inner):
            checksum = zlib.crc32(chunk, checksum)
    return checksum


def _same(stored: Digest, now: Digest) -> bool:
    if isinstance(stored, int) or isinstance(now, int):
        return stored == now
    tolerance = _BUFFER_TOLERANCE * stored[0]  # relative to the sum of the buffer's magnitudes
    return all(isclose(old, new, abs_tol=tolerance) for old, new in zip(stored, now, strict=True))


def _plain(name: str) -> str:
    return _WRAPPERS.sub("", name)
