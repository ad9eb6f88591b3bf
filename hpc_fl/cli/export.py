"""Commands that use a trained model: ``export`` and ``apply``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from io import BytesIO
from pathlib import Path
from typing import TYPE_CHECKING, Annotated
from zipfile import ZipFile

import typer

from hpc_fl.cli.app import Folder, app
from hpc_fl.cli.help import examples
from hpc_fl.core.outputs import FileSet, is_stream, replace_durably, replacing
from hpc_fl.core.own_files import require_output, require_own
from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from torch import Tensor

    from hpc_fl.checkpoint.pretrained import PretrainedFolder
    from hpc_fl.engine.rundir import RunDir

ROUND = "The checkpoint's round number, or best (default: the newest)."
FORMAT = (
    "safetensors, pt for torch.load, pretrained for a folder that transformers or PEFT loads, or csv for the "
    "named coefficients of a linear model on tables (default: from the suffix of --output)."
)
OUTPUT = "Output file or folder (default: RUN_DIR/round-N.FORMAT, or ./RUN-round-N.FORMAT if read-only)."
_FORMATS = {".safetensors": "safetensors", ".pt": "pt", ".pth": "pt", ".csv": "csv"}
_STATE_MARK = b"a party's state, from hpc-fl export"
"""The zip comment by which a later export knows that it may replace the file."""


@app.command(epilog=examples("export runs/my-run --round best -o model.pt"))
def export(
    run_dir: Folder,
    round_: Annotated[str | None, typer.Option("--round", help=ROUND)] = None,
    kind: Annotated[str | None, typer.Option("--format", help=FORMAT)] = None,
    output: Annotated[Path | None, typer.Option("-o", "--output", help=OUTPUT)] = None,
    small: Annotated[
        bool,
        typer.Option("--small", help="Quantise the weights to 8 bits. Load them with hpc_fl.load_weights."),
    ] = False,
    party: Annotated[
        str | None, typer.Option("--party", help="Export this party's model, by name or number.")
    ] = None,
) -> None:
    """Export a state dict, a pretrained folder, or coefficients as CSV.

    A state dict is for module.load_state_dict. Unless --small is given, loading it does not need hpc_fl.
    """
    from hpc_fl.checkpoint.int8_export import quantize_lazily
    from hpc_fl.checkpoint.model_file import (
        lacks_frozen_weights,
        open_checkpoint,
        read_party,
        read_party_state,
        write_model,
    )
    from hpc_fl.checkpoint.pretrained import read_pretrained
    from hpc_fl.engine.rundir import RunDir

    run = RunDir(run_dir)
    kind = kind or _FORMATS.get("" if output is None else output.suffix, "safetensors")
    lazy = kind != "csv"  # Large tensors stay on disk until they are written.
    _check_format(kind, small=small)

    party_state: dict[str, Tensor] | None = None

    def read(checkpoint: Path) -> tuple[bool, PretrainedFolder | None, dict[str, Tensor]]:
        nonlocal party_state
        is_partial = lacks_frozen_weights(checkpoint)
        pretrained = read_pretrained(checkpoint) if kind == "pretrained" else None
        if party is None:
            return is_partial, pretrained, _global_state(run, checkpoint, lazy=lazy)
        party_state = read_party_state(checkpoint, party)
        return is_partial, pretrained, read_party(checkpoint, party, lazy=lazy)

    checkpoint, (is_partial, pretrained, state) = open_checkpoint(run_dir, round_, read)

    if round_ == "best":
        typer.echo(
            f"note: the best round on disk is round {int(checkpoint.name.rpartition('-')[2])}", err=True
        )

    name = checkpoint.name if party is None else f"{checkpoint.name}-{party.replace('/', '-')}"
    if small:
        name = f"{name}-small"
    output = output or run.output(f"{name}.{kind}")
    # A model that was trained on tables needs their fitted preprocessing, so that is exported too.
    preprocessing_file = None
    if kind != "pretrained":
        require_output("--output", output)
        if run.recipe.exists():
            preprocessing_file = output.with_name(f"{output.stem}-preparation.json")
            require_own(preprocessing_file, _is_preprocessing, "or choose another --output")

    state_file = _state_file(output) if party_state is not None else None

    if small:
        state = quantize_lazily(state)

    if pretrained is not None:
        typer.echo(_export_pretrained(pretrained, state, output, of_party=party is not None))
        _write_party_state(party_state, state_file)
        return
    with _with_preprocessing(output, preprocessing_file, run) as file:
        if kind == "csv":
            from hpc_fl.sites.export.coefficients import write_coefficients

            write_coefficients(run, state, file)
        else:
            write_model(state, file, kind)
    typer.echo(output)
    _write_party_state(party_state, state_file)

    if is_partial:
        typer.echo(
            f"note: {output} lacks frozen weights (checkpoint.frozen=false, or quantised ones that "
            "safetensors cannot hold). Load it into your own model "
            "with strict=False.",
            err=True,
        )
    if preprocessing_file is not None:
        typer.echo(preprocessing_file)
        if _fitted_despite_noise(run):
            typer.echo(
                f"warning: {preprocessing_file} holds exact statistics of the training data, and no epsilon "
                "covers it or the model. For a guarantee, train with data.ranges and data.categories.",
                err=True,
            )


@app.command(name="apply", epilog=examples("apply runs/my-run new.csv -o scores.csv --id patient"))
def apply_model(
    run_dir: Folder,
    table: Annotated[Path, typer.Argument(help="A CSV, Excel or Parquet file with the training columns.")],
    output: Annotated[Path, typer.Option("-o", "--output", help="The CSV file for the predictions.")],
    round_: Annotated[str | None, typer.Option("--round", help=ROUND)] = None,
    id_: Annotated[str | None, typer.Option("--id", help="The column that identifies each row.")] = None,
    encoding: Annotated[
        str | None,
        typer.Option(help="The table's encoding, if it is not UTF-8. By default the run's data.encoding."),
    ] = None,
) -> None:
    """Score a new table's rows with a model trained on tables."""
    from hpc_fl.engine.rundir import RunDir
    from hpc_fl.sites.export.apply import score, write_scores

    require_output("--output", output, [table])
    scores = score(RunDir(run_dir), table, round_, id_, encoding)
    write_scores(scores, output, id_)
    for remark in scores.remarks:
        typer.echo(f"{table.name}: {remark}")
    typer.echo(f"{output}: {len(scores.values)} rows")


def _check_format(kind: str, *, small: bool) -> None:
    if kind not in (*_FORMATS.values(), "pretrained"):
        raise ConfigError(f"--format: got {kind!r}, expected safetensors, pt, pretrained or csv")
    if small and kind == "pretrained":
        raise ConfigError("from_pretrained cannot load the 8-bit weights of --small; remove --small")
    if small and kind == "csv":
        raise ConfigError("--small quantises weights, and --format csv writes coefficients; remove --small")


def _global_state(run: RunDir, checkpoint: Path, *, lazy: bool) -> dict[str, Tensor]:
    from hpc_fl.checkpoint.model_file import read_model

    state = read_model(checkpoint, lazy=lazy)
    # The state is empty if each party has its own layers, and None in the oldest checkpoint format.
    if state == {}:
        raise ConfigError(f"{run.path}: no site has the whole model; use --party NAME for this site's layers")
    return _rebuild_state_dict(run, checkpoint) if state is None else state


def _state_file(output: Path) -> Path | None:
    """Return the file for a party's ``context.state`` beside its model, or None if that goes to a stream."""
    if is_stream(output):
        typer.echo("note: the party's context.state is exported only beside a file", err=True)
        return None
    file = output.with_name(f"{output.stem}-state.pt")
    require_own(
        file, lambda content: ZipFile(BytesIO(content)).comment == _STATE_MARK, "or choose another --output"
    )
    return file


def _write_party_state(packed: dict[str, Tensor] | None, file: Path | None) -> None:
    """Write the dictionary for ``torch.load``, which by default accepts a tensor but no NumPy array."""
    import numpy as np
    import torch
    from torch.utils._pytree import tree_map_only

    from hpc_fl.training.function_state import unpack_state

    if packed is None or file is None:
        return
    state = tree_map_only(np.ndarray, torch.from_numpy, unpack_state(packed, [torch.device("cpu")], {}))
    try:
        with replacing(file) as draft:
            torch.save(state, draft)
            with ZipFile(draft, "a") as archive:
                archive.comment = _STATE_MARK
    except (OSError, RuntimeError) as error:
        raise ConfigError(f"--output: {file} cannot be written ({error}); choose another") from error
    typer.echo(file)


def _is_preprocessing(content: bytes) -> object:
    from hpc_fl.tables import Preprocessor

    return Preprocessor.loads(content.decode())


@contextmanager
def _with_preprocessing(output: Path, preprocessing_file: Path | None, run: RunDir) -> Iterator[Path]:
    """Yield the file to write for ``output``, which then appears together with the run's preprocessing."""
    if preprocessing_file is None:
        yield output
        return
    try:
        if is_stream(output) or output.is_symlink():  # The model goes to another folder, or to none.
            yield output
            replace_durably(preprocessing_file, run.recipe.read_bytes())
            return
        with FileSet(output.parent, output.name).replacing() as draft:
            yield draft / output.name
            (draft / preprocessing_file.name).write_bytes(run.recipe.read_bytes())
    except OSError as error:
        raise ConfigError(
            f"--output: {output} cannot be written ({error.strerror}); choose another"
        ) from error


def _export_pretrained(
    folder: PretrainedFolder, state: dict[str, Tensor], output: Path, *, of_party: bool
) -> Path:
    """Write the folder ``output``, and return the path to pass to ``from_pretrained``."""
    from hpc_fl.checkpoint.pretrained import ADAPTER, COMPUTED, CONFIG

    if of_party and any(key.startswith(COMPUTED) for key in folder.tensors):
        raise ConfigError(
            "--party: PEFT computes this kind of adapter from the weights, and the checkpoint has only the "
            "global model's. Export the party's state dict with --format safetensors."
        )
    folder.export(state, output)
    return output if CONFIG in folder.texts else output / ADAPTER


def _fitted_despite_noise(run: RunDir) -> bool:
    """Return whether a run with differential privacy fitted its preprocessing to the data."""
    from hpc_fl.engine.plan.data.data_privacy import is_private
    from hpc_fl.tables import Preprocessor

    try:
        config = run.kept_config()
    except ConfigError:  # A damaged configuration does not keep the model from being exported.
        return False
    return is_private(config) and not Preprocessor.loads(run.recipe.read_text()).declared


def _rebuild_state_dict(run: RunDir, checkpoint: Path) -> dict[str, Tensor]:
    """Rebuild the state dict of an old checkpoint that stores only flat parameters and party buffers.

    Raises :class:`ConfigError` if the run's model or data came from Python and not from its configuration.
    """
    from hpc_fl.checkpoint import CheckpointStore
    from hpc_fl.checkpoint.migrations import migrate_checkpoint
    from hpc_fl.comm.threads.transport import solo
    from hpc_fl.core.state import party_substates
    from hpc_fl.engine import assemble
    from hpc_fl.engine.rundir import GIVEN
    from hpc_fl.training.executor import LocalBuffers

    if given := run.facts()[GIVEN]:
        raise ConfigError(
            f"{run.path}: this older checkpoint has no state dict, and the run was given its own "
            f"{' and '.join(given)} from Python: resume it there with hpc_fl.train(..., resume=True)"
        )

    config = run.config_for_loading()
    transport = solo()
    dataset = assemble.make_dataset(config)
    device = assemble.pick_device("cpu", 0)
    model, _ = assemble.make_model(config, dataset, transport, device, None)

    round_ = int(checkpoint.name.removeprefix("round-"))
    snapshot = CheckpointStore(run.checkpoints).read(transport, range(config.parties), round=round_)
    assert snapshot is not None
    migrate_checkpoint(snapshot, model)

    # The model's buffers, such as BatchNorm's statistics, become the mean of the parties' buffers.
    buffers = LocalBuffers(model)
    buffers.restore(party_substates(snapshot.parties, "buffer"))
    model.load(snapshot.tensors["params"])
    buffers.enter_mean(transport)
    return model.state_dict()
