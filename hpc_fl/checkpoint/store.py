"""Checkpoints written by any number of ranks and read by any other number.

    root/round-00000012/server.safetensors         the state that all ranks share, without the weights that
                                                   the next file has (see model_ranges); written by rank 0
                        model.safetensors          the module's state, for its users (see export), without
                                                   the frozen weights that all checkpoints share (see frozen)
                        pretrained.safetensors     for a model of transformers or PEFT (see pretrained)
                        parties-0000.safetensors   the parties of rank 0; tensors are named "PARTY/NAME"
                        parties-0001.safetensors   the parties of rank 1; none if they have no state
                        manifest.json              round, meta, SHA-256 of the files, the file of each party,
                                                   and the parties without state

All ranks must see the folder (a shared file system), and one run at a time may write there. Everything is
written to a temporary folder, the manifest last, which is then renamed atomically. A kill at any moment
leaves the earlier checkpoints and never a partial new one. State is stored by party, never by rank.
"""

import json
import shutil
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import numpy as np
from torch import Tensor

from hpc_fl.checkpoint import layout
from hpc_fl.checkpoint.agreement import Turn, all_problems, on_every, on_root
from hpc_fl.checkpoint.files import (
    MANIFEST,
    DamagedError,
    FileRecord,
    Manifest,
    tensor_chunks,
    write_durably,
)
from hpc_fl.checkpoint.frozen import write_frozen
from hpc_fl.checkpoint.lazy import materialize_all
from hpc_fl.checkpoint.migrations import FORMAT
from hpc_fl.checkpoint.model_ranges import with_ranges, without_ranges
from hpc_fl.checkpoint.tensor_file import open_tensors
from hpc_fl.checkpoint.writing import write_files
from hpc_fl.comm.gate import declare
from hpc_fl.comm.gate.kinds.control import CHECKPOINTS
from hpc_fl.comm.transport import Transport
from hpc_fl.core.filesystem import sync_folder
from hpc_fl.errors import CheckpointError, ConfigError

SERVER: Final = "server.safetensors"
MODEL: Final = "model.safetensors"
PRETRAINED: Final = "pretrained.safetensors"


@dataclass
class Snapshot:
    """The state from which a run can resume on any number of ranks.

    ``tensors``, ``model`` and ``meta`` are equal on every rank, and rank 0's are written. Tensors may have
    any shape (also 0-d or empty), be on any device, and be views of one buffer.

    Attributes:
        round: The number of completed rounds.
        tensors: The state that all ranks share.
        parties: The state of the parties hosted on this rank, by party id.
        meta: JSON metadata. Keys must be strings, and tuples are read back as lists.
        hosted: The ids of all parties on this rank, with or without state, so that a party missing from a
            checkpoint can be detected.
        model: The module's ``state_dict`` for export.
        format: The version of the tensors' format; see :mod:`hpc_fl.checkpoint.migrations`.
        pretrained: What an export for ``from_pretrained`` needs, if anything. Resuming does not read it.
        model_starts: The tensors of ``model`` that are bitwise identical to a range of ``tensors["params"]``,
            each with the start of its range. Those values are written only once.
    """

    round: int
    tensors: dict[str, Tensor] = field(default_factory=dict)
    parties: dict[int, dict[str, Tensor]] = field(default_factory=dict)
    meta: dict[str, Any] = field(default_factory=dict)
    hosted: Sequence[int] = ()
    model: dict[str, Tensor] = field(default_factory=dict)
    format: int = FORMAT
    pretrained: dict[str, Tensor] = field(default_factory=dict)
    model_starts: dict[str, int] = field(default_factory=dict)

    def materialized(self) -> "Snapshot":
        """Return this snapshot with every lazy tensor read into host memory."""
        return replace(
            self,
            tensors=materialize_all(self.tensors),
            parties={party: materialize_all(state) for party, state in self.parties.items()},
            model=materialize_all(self.model),
            pretrained=materialize_all(self.pretrained),
        )


class CheckpointStore:
    """A folder with the checkpoints of one run. Creating the store does not touch any file.

    Args:
        root: The folder.
        keep: The number of most recent checkpoints to keep, in addition to one marked as the best.
        warn: Called on rank 0 with one line for each checkpoint that is rejected, or removed as superseded.
            The default issues a RuntimeWarning.

    Raises:
        ConfigError: If ``keep`` is less than 1.
    """

    def __init__(self, root: Path, keep: int = 3, *, warn: Callable[[str], None] | None = None) -> None:
        if keep < 1:
            raise ConfigError(f"keep = {keep}: expected at least 1 checkpoint to keep")
        self.root = root.absolute()
        self.keep = keep
        self._warn = warn or partial(warnings.warn, category=RuntimeWarning, stacklevel=2)

    def rounds(self) -> list[int]:
        """Return the rounds that have a checkpoint in this rank's root, ascending, intact or not."""
        return layout.rounds(self.root)

    def best(self) -> int | None:
        """Return the best round in this rank's root, or None. A run keeps only that round's model."""
        folder = layout.best_folder(self.root)
        return None if folder is None else int(folder.name.removeprefix("round-"))

    def write(
        self, snapshot: Snapshot, transport: Transport, *, best: bool = False, turn: Turn = nullcontext
    ) -> Path:
        """Write a checkpoint. Every rank must call this.

        A checkpoint of the same round is replaced, and those of later rounds are removed.

        Args:
            snapshot: Rank 0's `tensors`, `model` and `meta` are written, and every rank's `parties`.
            transport: The ranks that write. Rank 0's root is used.
            best: Whether to mark this checkpoint as the best one.
            turn: The context in which the snapshot's lazy tensors can be read.

        Returns:
            The checkpoint's folder.

        Raises:
            CheckpointError: On every rank, if any fails. Earlier checkpoints stay intact.
        """
        transport = declare(transport, CHECKPOINTS)
        # Only rounds that existed when the write began may be pruned. A later job may have added others.
        present = {snapshot.round}

        def begin() -> str:
            temporary = layout.begin(self.root, snapshot.round)
            present.update(self.rounds())
            return str(temporary)

        try:
            try:
                temporary = Path(on_root(transport, begin))
            except CheckpointError:
                with turn():  # ranks on other file systems still wait for this rank's tensors
                    raise
            try:
                write = partial(write_part, temporary, snapshot, transport.rank, shared=transport.rank == 0)
                parts = on_every(transport, write, turn)
                folder = on_root(transport, lambda: str(install_parts(temporary, snapshot, parts, best)))
            except CheckpointError:
                if transport.rank == 0:
                    shutil.rmtree(temporary, ignore_errors=True)
                raise
        except CheckpointError as error:
            raise CheckpointError(
                f"the checkpoint of round {snapshot.round} was not written: {error}. "
                f"Earlier ones are intact; check space, permissions, and that every rank sees the folder"
            ) from error
        on_root(transport, lambda: self._prune(snapshot.round, present))
        return Path(folder)

    def write_frozen(
        self, name: str, tensors: Mapping[str, Tensor], transport: Transport, turn: Turn = nullcontext
    ) -> None:
        """Write rank 0's frozen weights as the file `name`, unless it exists. Every rank must call this.

        Raises:
            CheckpointError: On every rank, if the file cannot be written.
        """
        transport = declare(transport, CHECKPOINTS)
        try:
            on_every(
                transport, lambda: None if transport.rank else write_frozen(self.root, name, tensors), turn
            )
        except CheckpointError as error:
            raise CheckpointError(
                f"the frozen weights were not written: {error}. Check space and permissions, or leave them "
                "out of the run folder with checkpoint.frozen=false"
            ) from error

    def read(
        self, transport: Transport, party_ids: Sequence[int], *, round: int | None = None, lazy: bool = False
    ) -> Snapshot | None:
        """Read the newest intact checkpoint, written by any number of ranks. Every rank must call this.

        Args:
            transport: The ranks that read. All get the same round from rank 0's root.
            party_ids: The parties whose state this rank needs.
            round: The only round to accept. By default a damaged checkpoint is skipped with a warning.
            lazy: Whether to leave large tensors in their verified files; see :mod:`hpc_fl.checkpoint.lazy`.

        Returns:
            The checkpoint on the CPU, or None if there is none at all.

        Raises:
            CheckpointError: On every rank, if no checkpoint is intact, or `round` or a party is missing.
        """
        transport = declare(transport, CHECKPOINTS)
        folders = [Path(name) for name in on_root(transport, lambda: self._candidates(round))]
        if not folders:
            return None
        load = partial(read_folder, party_ids=party_ids, lazy=lazy)
        snapshot = self._newest_intact(folders, load, transport)
        on_every(transport, lambda: _require_parties(snapshot, party_ids))
        return snapshot

    def newest_of(self, party_ids: Sequence[int]) -> dict[int, dict[str, Tensor]]:
        """Return each party's most recent state in this rank's root, omitting parties that have none."""
        states: dict[int, dict[str, Tensor]] = {}
        missing = set(party_ids)
        for round in reversed(self.rounds()):
            if missing:
                with suppress(DamagedError, OSError):
                    snapshot = read_folder(self.root / layout.folder_name(round), sorted(missing))
                    states |= snapshot.parties
                    missing -= set(snapshot.hosted)
        return states

    def model_file(self, round: int) -> Path | None:
        """Return the model file of a round's checkpoint in this rank's root, or None unless it is intact."""
        folder = self.root / layout.folder_name(round)
        with suppress(DamagedError, OSError):
            if (record := read_manifest(folder).files.get(MODEL)) is not None:
                open_tensors(folder / MODEL, record, wanted=lambda _: False)  # Only verifies the file.
                return folder / MODEL
        return None

    def _prune(self, newest: int, among: set[int]) -> None:
        name = layout.folder_name(newest)
        try:
            superseded = layout.prune(self.root, newest, self.keep, among)
        except OSError as error:
            raise CheckpointError(
                f"{name} was written, but the removal of older ones failed: {error}; "
                f"check free space and permissions of {self.root}"
            ) from error
        if superseded:
            self._warn(f"checkpoints of rounds {superseded} were removed: {name} supersedes them")

    def _candidates(self, round: int | None) -> list[str]:
        """Return the folders to try, newest first. This also repairs an interrupted installation."""
        layout.recover(self.root)
        present = self.rounds()
        if round is not None and round not in present:
            raise CheckpointError(
                f"no checkpoint of round {round} in {self.root}; it has {present or 'none'}"
            )
        chosen = present[::-1] if round is None else [round]
        return [str(self.root / layout.folder_name(candidate)) for candidate in chosen]

    def _newest_intact(
        self, folders: Sequence[Path], load: Callable[[Path], Snapshot], transport: Transport
    ) -> Snapshot:
        """Load the first of `folders` that is intact on every rank."""
        refused: list[str] = []
        for folder in folders:
            snapshot = None
            problem = ""
            try:
                snapshot = load(folder)
            except (DamagedError, OSError) as error:
                problem = str(error)
            problems = all_problems(transport, problem, f"rank {transport.rank} cannot read it")
            if snapshot is not None and not problems:
                return snapshot
            refused.append(f"{folder.name} is refused: {problems}")
            if transport.rank == 0:
                self._warn(refused[-1])
        raise CheckpointError(
            f"no intact checkpoint in {folders[0].parent}: {'; '.join(refused)}. "
            f"Restore one of these folders from a copy, or start a new run in another folder"
        )


def write_part(folder: Path, snapshot: Snapshot, rank: int, *, shared: bool) -> dict[str, Any]:
    """Write the rank's parties, and the ``shared`` files if asked. Return JSON for :func:`install_parts`."""
    tensors_by_file: dict[str, Mapping[str, Tensor]] = {}
    if shared:
        tensors_by_file[SERVER] = without_ranges(snapshot.tensors, snapshot.model, snapshot.model_starts)
        tensors_by_file[MODEL] = snapshot.model
        if snapshot.pretrained:
            tensors_by_file[PRETRAINED] = snapshot.pretrained

    if tensors := party_tensors(snapshot):
        tensors_by_file[party_file(rank)] = tensors
    records = write_files(
        {folder / file: tensor_chunks(tensors) for file, tensors in tensors_by_file.items()}
    )
    files = {path.name: [record.sha256, record.size] for path, record in records.items()}
    return describe_part(snapshot, rank) | {"files": files}


def party_file(rank: int) -> str:
    """Return the name of the file with the state of a rank's parties."""
    return f"parties-{rank:04d}.safetensors"


def party_tensors(snapshot: Snapshot) -> dict[str, Tensor]:
    """Return the tensors of :func:`party_file` under their names there."""
    states = snapshot.parties.items()
    return {f"{party}/{key}": value for party, state in states for key, value in state.items()}


def describe_part(snapshot: Snapshot, rank: int) -> dict[str, Any]:
    """Return the result of :func:`write_part`, but without any files."""
    with_state = [party for party, state in snapshot.parties.items() if state]
    stateless = np.setdiff1d(np.asarray(snapshot.hosted, np.int64), list(snapshot.parties))
    return {
        "round": snapshot.round,
        "files": {},
        "parties": {str(party): party_file(rank) for party in with_state},
        "stateless": layout.progressions(stateless),
        "empty": layout.progressions(np.array(sorted(snapshot.parties.keys() - with_state), np.int64)),
    }


def install_parts(
    temporary: Path, snapshot: Snapshot, parts: list[dict[str, Any]], best: bool = False
) -> Path:
    """Add the manifest to the ranks' files, and return the folder under its final name. Raises OSError."""
    write_durably(temporary / MANIFEST, [_manifest_of(snapshot, parts).encode()])
    if snapshot.meta.get(layout.TIMED):
        (temporary / layout.TIMED).touch()
    if best:
        write_durably(temporary / layout.BEST, [json.dumps({"round": snapshot.round}).encode() + b"\n"])
    sync_folder(temporary)
    final = temporary.with_name(layout.folder_name(snapshot.round))
    layout.install(temporary, final)
    return final


def _manifest_of(snapshot: Snapshot, parts: list[dict[str, Any]]) -> Manifest:
    """Combine the ranks' results of :func:`write_part`, and check that they are consistent."""
    rounds = [part["round"] for part in parts]
    if len(set(rounds)) > 1:
        raise CheckpointError(f"the ranks disagree on the round ({rounds}, by rank): call write() in step")

    files: dict[str, FileRecord] = {}
    parties: dict[int, str] = {}
    hosts: dict[int, int] = {}
    for rank, part in enumerate(parts):
        files.update({file: FileRecord(*record) for file, record in part["files"].items()})
        parties.update({int(party): file for party, file in part["parties"].items()})
        for party in [*map(int, part["parties"]), *_ids_in(part["empty"]).tolist()]:
            if hosts.setdefault(party, rank) != rank:
                raise CheckpointError(
                    f"party {party} is on ranks {hosts[party]} and {rank}: host it on one rank"
                )

    stateless = [id_range for part in parts for id_range in part["stateless"]]
    empty = [id_range for part in parts for id_range in part["empty"]]
    return Manifest(
        snapshot.round,
        snapshot.meta,
        files,
        parties,
        stateless,
        snapshot.format,
        empty,
        snapshot.model_starts,
    )


def read_manifest(folder: Path) -> Manifest:
    """Read a checkpoint's manifest. Raise DamagedError if it is invalid, ConfigError for a later format."""
    try:
        manifest = Manifest.decode((folder / MANIFEST).read_bytes(), folder / MANIFEST)
    except FileNotFoundError as error:
        raise DamagedError(f"{MANIFEST} is missing") from error
    if layout.folder_name(manifest.round) != folder.name:
        raise DamagedError(f"{MANIFEST} is that of round {manifest.round}")
    needed = {SERVER, MODEL} if manifest.model_starts else {SERVER}
    if unknown := {*needed, *manifest.parties.values()} - manifest.files.keys():
        raise DamagedError(f"{MANIFEST} has no record of {', '.join(sorted(unknown))}")
    return manifest


def read_folder(folder: Path, party_ids: Sequence[int], *, lazy: bool = False) -> Snapshot:
    """Read one checkpoint on this rank alone. The result's `hosted` omits the parties that it lacks.

    Raises:
        DamagedError: If a file that holds the shared state or that of `party_ids` is missing or altered.
        OSError: If a file cannot be read.
    """
    manifest = read_manifest(folder)
    tensors = open_tensors(folder / SERVER, manifest.files[SERVER])
    if starts := manifest.model_starts:
        model = open_tensors(folder / MODEL, manifest.files[MODEL], starts.__contains__)
        tensors = with_ranges(tensors, model, starts)

    # A party's state is in a file, or empty. Each file is opened once, for all parties that it holds.
    listed = manifest.parties.keys() | set(_ids_in(manifest.empty).tolist())
    parties: dict[int, dict[str, Tensor]] = {party: {} for party in party_ids if party in listed}
    for name in dict.fromkeys(manifest.parties[party] for party in parties if party in manifest.parties):
        stored = open_tensors(folder / name, manifest.files[name], lambda key: _party(key) in parties)
        for key, tensor in stored.items():
            parties[_party(key)][key.partition("/")[2]] = tensor

    # A party that the manifest lists as stateless is not missing.
    known = np.union1d(_ids_in(manifest.stateless), list(parties)).astype(np.int64)
    hosted: list[int] = np.asarray(party_ids, np.int64)[np.isin(party_ids, known)].tolist()
    snapshot = Snapshot(manifest.round, tensors, parties, manifest.meta, hosted, format=manifest.run_format)
    return snapshot if lazy else snapshot.materialized()


def _ids_in(progressions: Sequence[tuple[int, int, int]]) -> layout.Int64Array:
    """Expand (start, stop, step) ranges into one array of ids, which may be empty."""
    return np.concatenate([np.arange(0), *(np.arange(*numbers) for numbers in progressions)])


def _party(key: str) -> int:
    return int(key.partition("/")[0])


def _require_parties(snapshot: Snapshot, party_ids: Sequence[int]) -> None:
    if missing := sorted(set(party_ids).difference(snapshot.hosted)):
        raise CheckpointError(
            f"{layout.folder_name(snapshot.round)} holds no state of parties {missing}: "
            f"resume with the number of parties that the run was started with"
        )
