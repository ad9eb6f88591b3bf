"""Exporting the global model, or one party's model, from a checkpoint."""

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from torch import Tensor

from hpc_fl.checkpoint import layout
from hpc_fl.checkpoint.best_round import describe_better_round
from hpc_fl.checkpoint.files import DamagedError, tensor_chunks
from hpc_fl.checkpoint.frozen import FROZEN, PACKED, frozen_file, open_frozen
from hpc_fl.checkpoint.lazy import Range, concatenated, materialize_all
from hpc_fl.checkpoint.lock import seems_in_use
from hpc_fl.checkpoint.store import MODEL, read_folder, read_manifest
from hpc_fl.checkpoint.tensor_file import open_tensors
from hpc_fl.checkpoint.torch_file import write_torch_file
from hpc_fl.checkpoint.writing import write_without_hash
from hpc_fl.core.outputs import replacing
from hpc_fl.core.own_files import require_output
from hpc_fl.core.state import substate
from hpc_fl.core.telemetry.log import print_and_log
from hpc_fl.errors import CheckpointError, ConfigError

FORMATS: Final[Mapping[str, Callable[[Path, Mapping[str, Tensor]], object]]] = {
    "safetensors": lambda path, tensors: write_without_hash(path, tensor_chunks(tensors)),
    "pt": write_torch_file,
}
"""The writer of each export format."""
TIED: Final = "tied"
"""The key, in a best round's metadata, of the second result of :func:`without_tied`."""
OWN_ON_SHARED_TEST: Final = "own models on shared test"
"""Under ``evaluate.holdout``, the metadata's key for whether the own models get the shared test set."""
SHARES_NOTHING: Final = "shares nothing"
"""In the metadata: the run has no global model, and the model's file has what every party started from."""
PARTY_STATES: Final = "party states"
"""In the metadata: the number of parties, if their ``context.state`` belongs to their models."""
FUNCTION_STATE: Final = "function"
"""The component of a party's state that holds its ``context.state``."""


def write_model(state: Mapping[str, Tensor], output: Path, kind: str = "safetensors") -> Path:
    """Write a `state_dict` atomically, so that a kill leaves the old file or the new one.

    Args:
        state: The tensors, which may be lazy or on any device.
        output: The file to write, which is also returned. It may be a link, a pipe or a device.
        kind: A key of FORMATS.

    Raises:
        CheckpointError: If the file cannot be written, or a lazy tensor cannot be read.
        ConfigError: If `kind` is unknown.
    """
    if kind not in FORMATS:
        raise ConfigError(f"--format: got {kind!r}, expected {' or '.join(FORMATS)}")
    try:
        with replacing(output) as draft:
            FORMATS[kind](draft, state)
    except (OSError, RuntimeError) as error:
        cause = error if isinstance(error, OSError) else error.__context__  # torch wraps it
        raise CheckpointError(
            f"{output} cannot be written ({getattr(cause, 'strerror', None) or error}); checkpoints have the "
            "model, too: hpc-fl export RUN_DIR -o FILE writes it elsewhere"
        ) from error
    return output


def export_model(
    run_dir: Path, round: int | str | None = None, *, kind: str = "safetensors", output: Path | None = None
) -> Path:
    """Export the global model from one of a run's checkpoints to a file.

    Args:
        run_dir: The run folder.
        round: The checkpoint's round, "best", or None for the newest.
        kind: The file format: "safetensors" or "pt".
        output: The file to write. The default is a file in ``run_dir`` named after the round.

    Returns:
        The path of the file.

    Raises:
        CheckpointError: If the checkpoint is missing or altered, or the file cannot be written.
        ConfigError: If ``kind`` is unknown, or ``output`` is a file of a run or cannot be written.
    """
    if output is not None:
        require_output("output", output)
    folder, state = open_checkpoint(run_dir, round, lambda folder: read_model(folder, lazy=True))
    if state is None:
        raise CheckpointError(
            f"{folder} has the parties' state only: hpc-fl export {run_dir} makes the model"
        )
    return write_model(state, output or run_dir / f"{folder.name}.{kind}", kind)


def open_checkpoint[T](run_dir: Path, round: int | str | None, read: Callable[[Path], T]) -> tuple[Path, T]:
    """Return the folder that :func:`find_checkpoint` finds, and what ``read`` returns for it.

    A running job may remove that folder at any time, and ``read`` then gets its successor. So ``read`` must
    open all files that are needed later. Lazy tensors keep their files open.
    """
    while True:
        folder = find_checkpoint(run_dir, round)
        try:
            return folder, read(folder)
        except CheckpointError:
            if folder.exists():
                raise


def read_model(folder: Path, *, lazy: bool = False) -> dict[str, Tensor] | None:
    """Read the global model's `state_dict` from a checkpoint, leaving large tensors on disk if `lazy`.

    Returns:
        The tensors, with the frozen weights unless the run has left them out (``checkpoint.frozen``). The
        result is empty if each party has its own layers, and None for format 1.

    Raises:
        CheckpointError: If the checkpoint was altered.
        ConfigError: If a later release wrote it, or its run has shared nothing.
    """
    with _reading(folder):
        if read_manifest(folder).meta.get(SHARES_NOTHING):
            raise ConfigError(
                f"{folder.name} has no global model, because training.personal covers every parameter. "
                "Export a party's model with hpc-fl export RUN_DIR --party NAME."
            )
    return _read_model_file(folder, lazy=lazy)


def _read_model_file(folder: Path, *, lazy: bool) -> dict[str, Tensor] | None:
    with _reading(folder):
        manifest = read_manifest(folder)
        if (record := manifest.files.get(MODEL)) is None:
            return None
        # A running job may prune the model's file while the large frozen one is verified.
        trained = open_tensors(folder / MODEL, record)
        state = open_frozen(folder, manifest.meta) | trained
        state |= {key: state[stored] for key, stored in manifest.meta.get(TIED, {}).items()}
        state = dict(sorted(state.items()))
        return state if lazy else materialize_all(state)


def without_tied(
    state: Mapping[str, Tensor], aliases: Mapping[str, str]
) -> tuple[dict[str, Tensor], dict[str, str]]:
    """Return ``state`` with each tied tensor once, and for each omitted key the key that has its tensor."""
    tied = {
        key: name for key, name in aliases.items() if key in state and name in state and name not in aliases
    }
    return {key: tensor for key, tensor in state.items() if key not in tied}, tied


def lacks_frozen_weights(folder: Path) -> bool:
    """Return whether a checkpoint has left weights out: packed ones, or under ``checkpoint.frozen=false``."""
    with _reading(folder):
        meta = read_manifest(folder).meta
    return PACKED in meta or (FROZEN in meta and frozen_file(folder, meta) is None)


@contextmanager
def _reading(folder: Path) -> Iterator[None]:
    """Turn a failure to read a checkpoint into one error that names it."""
    try:
        yield
    except (DamagedError, OSError) as error:
        raise CheckpointError(f"{folder.name}: {error}; choose another --round") from error


def find_checkpoint(run_dir: Path, round: int | str | None = None) -> Path:
    """Return the folder with the model of `round`, of the "best" round, or of the newest checkpoint for None.

    Prints a warning if the run has ended, and an evaluated round was better than the "best" one. Raises
    CheckpointError if there is no such folder.
    """
    root = run_dir / "checkpoints"
    present = layout.rounds(root)
    # Every valid choice by its text, so that the round may be a number, a string or None.
    folders: dict[str, Path] = {}
    for parent in (root / layout.BEST_ROUNDS, root):
        folders |= {str(number): parent / layout.folder_name(number) for number in layout.rounds(parent)}
    if present:
        folders["None"] = folders[str(present[-1])]
    if best := layout.best_folder(root):
        folders["best"] = best

    if str(round) not in folders:
        of_round = "" if round is None else f" of round {round}"
        advice = ". --round best takes the best round" if best else ""
        raise CheckpointError(f"no checkpoint{of_round} in {root}; it has {present or 'none'}{advice}")
    # A running job records a round's score before it has written the model.
    if round == "best" and not seems_in_use(run_dir) and (better_round := describe_better_round(run_dir)):
        print_and_log(__name__, logging.WARNING, f"warning: {better_round}")
    return folders[str(round)]


_WHOLE: Final = (("strategy.model",), ("own.model", "own.statistics"))
"""The tensor names under which a party stores a whole model of its own, as one or two flat vectors."""
PARTY_MODEL_PREFIXES: Final = ("buffer", "strategy", "own")
"""The components of a party's state that have tensors for which :func:`is_of_party_model` holds."""


def is_of_party_model(name: str) -> bool:
    """Return whether :func:`read_party` needs this tensor of a party, in a run that has a whole model."""
    return name.startswith("buffer.") or any(name in parts for parts in _WHOLE)


def read_party(folder: Path, party: str, *, lazy: bool = False) -> dict[str, Tensor]:
    """Read the `state_dict` of one party's model.

    Args:
        folder: The checkpoint.
        party: The party's name or number.
        lazy: Whether to leave large tensors on disk.

    Returns:
        The global model overlaid with the party's own tensors; in a vertical run, the party's layers.

    Raises:
        CheckpointError: If a file is damaged, there is no such party, or it has no tensors of its own.
    """
    with _reading(folder):
        state = _open_party(folder, party)
        return state if lazy else materialize_all(state)


def read_party_state(folder: Path, party: str) -> dict[str, Tensor] | None:
    """Read a party's packed ``context.state``, or return None if that is no part of its model."""
    with _reading(folder):
        meta = read_manifest(folder).meta
        if not meta.get(PARTY_STATES):
            return None
        party_id = _party_id(meta, party)
        state = read_folder(folder, [party_id], lazy=True).parties.get(party_id, {})
        return materialize_all(substate(state, FUNCTION_STATE))


def _party_id(meta: Mapping[str, Any], party: str) -> int:
    names: list[str] = meta.get("names") or []
    known = {name: place for place, name in enumerate(names)}
    if party.isdigit():
        # A valid id wins over the name of a group, but not over the name that the user gave a party.
        means_id = meta.get("names_are_groups") and int(party) < len(names)
        if means_id or party not in known:
            known[party] = int(party)
    if party not in known:
        raise CheckpointError(f"--party: got {party!r}, expected {', '.join(names) or 'a number from 0'}")
    if meta.get(PARTY_STATES) and known[party] >= meta[PARTY_STATES]:
        raise CheckpointError(f"--party: got {party!r}, but the run has {meta[PARTY_STATES]} parties, from 0")
    return known[party]


def _open_party(folder: Path, party: str) -> dict[str, Tensor]:
    """Do the work of :func:`read_party`, and return lazy tensors."""
    manifest = read_manifest(folder)
    party_id = _party_id(manifest.meta, party)
    snapshot = read_folder(folder, [party_id], lazy=True)
    # A best round lists no party unless some have a model of their own.
    lists_parties = manifest.parties or manifest.stateless or manifest.empty
    if lists_parties and not snapshot.hosted:
        raise CheckpointError(f"--party: what {party} keeps is not in {folder}; is it at its own site?")
    state = _read_model_file(folder, lazy=True)
    if state is not None and (member := substate(state, f"members.{party_id}")):
        return member  # of an ensemble
    party_state = snapshot.parties.get(party_id, {})
    if party_state and state == {}:  # A vertical run has no global model, only the party's layers.
        return party_state

    # The party's own tensors are those stored by name, and those of its flat model if it has one.
    personal = substate(party_state, "buffer")
    for parts in _WHOLE:
        if parts[0] in party_state and state is not None:
            if not snapshot.meta.get("layout"):
                raise CheckpointError(
                    f"--party: {folder.name} does not record the layout of the parties' models. Resume the "
                    "run for one more round, and export that checkpoint."
                )
            vectors = [party_state[part] for part in parts if part in party_state]
            personal = _unflatten(vectors, snapshot.meta["layout"], state) | personal
    if state is None or not (personal or manifest.meta.get(PARTY_STATES)):
        raise CheckpointError(
            f"party {party} has no model of its own in {folder.name}: omit --party to export the global model"
        )
    # A tied tensor has several keys in the state_dict, but is stored under one name.
    aliases = snapshot.meta.get("aliases", {})
    return {name: personal.get(aliases.get(name, name), tensor) for name, tensor in state.items()}


def _unflatten(
    vectors: list[Tensor], layout: list[tuple[str, int]], like: dict[str, Tensor]
) -> dict[str, Tensor]:
    """Lazily cut a flat model into the tensors of ``like``; ``layout`` has each name and its end.

    The first vector is the start of the flat model and a second one its end. The personal parameters in
    between are omitted.
    """
    tensors: dict[str, Tensor] = {}
    flat_size = layout[-1][1]
    offsets = (0, flat_size - len(vectors[-1]))
    for vector, offset in zip(vectors, offsets, strict=False):
        start = 0
        for name, stop in layout:
            if name in like and offset <= start and stop <= offset + len(vector):
                part = Range(vector, start - offset, stop - offset)
                tensors[name] = concatenated([part], like[name].shape, like[name].dtype)
            start = stop
    return tensors
