"""The command that hands out a model."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hpc_fl.cli.app import Folder, app
from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from torch import Tensor

    from hpc_fl.rundir import RunDir

ROUND = "A number, or best (default: newest)."
FORMAT = "safetensors, or pt for torch.load; default: as the ending of --output says."
OUTPUT = "Default: RUN_DIR/round-N.FORMAT; where RUN_DIR is read-only, RUN-round-N.FORMAT here."


@app.command()
def export(
    run_dir: Folder,
    round_: Annotated[str | None, typer.Option("--round", help=ROUND)] = None,
    kind: Annotated[str | None, typer.Option("--format", help=FORMAT)] = None,
    output: Annotated[Path | None, typer.Option("-o", "--output", help=OUTPUT)] = None,
    small: Annotated[
        bool, typer.Option("--small", help="Weights of 8 bits; hpc_fl.load_weights reads them.")
    ] = False,
    party: Annotated[
        str | None, typer.Option("--party", help="The model of this party, by its name or number.")
    ] = None,
) -> None:
    """Write the model of a checkpoint as a file for module.load_state_dict, which needs no hpc_fl."""
    from hpc_fl.resilience.int8_export import quantize_lazily
    from hpc_fl.resilience.model_file import find_checkpoint, read_model, read_party, write_model
    from hpc_fl.rundir import RunDir

    run, checkpoint = RunDir(run_dir), find_checkpoint(run_dir, round_)
    if party is None:
        found, name = read_model(checkpoint, lazy=True), checkpoint.name
        if found == {}:
            raise ConfigError(
                f"{run_dir}: no site has the whole model; --party NAME gives the layers of this one"
            )
        state = _made_anew(run, checkpoint) if found is None else found
    else:
        state = read_party(checkpoint, party, lazy=True)
        name = f"{checkpoint.name}-{party.replace('/', '-')}"
    if small:
        state, name = quantize_lazily(state), f"{name}-small"
    kind = kind or ("pt" if output is not None and output.suffix in (".pt", ".pth") else "safetensors")
    written = write_model(state, output or run.output(f"{name}.{kind}"), kind)
    typer.echo(written)
    if run.recipe.exists():
        beside = written.with_name(f"{written.stem}-preparation.json")
        beside.write_text(run.recipe.read_text())
        typer.echo(beside)
        if _fitted_despite_noise(run):
            typer.echo(
                f"warning: {beside} holds exact statistics of the training data, and no epsilon covers it or "
                "the model. For a guarantee, train with data.ranges and data.categories.",
                err=True,
            )


@app.command(name="apply")
def apply_model(
    run_dir: Folder,
    table: Annotated[Path, typer.Argument(help="CSV, Excel or Parquet, with the columns of the training.")],
    output: Annotated[Path, typer.Option("-o", "--output", help="A CSV file: a line for each row.")],
    round_: Annotated[str | None, typer.Option("--round", help=ROUND)] = None,
    id_: Annotated[str | None, typer.Option("--id", help="The column that tells the rows apart.")] = None,
) -> None:
    """Score the rows of a new table by the model of a run that learned from tables."""
    from hpc_fl.assemble.apply import score, write_scores
    from hpc_fl.rundir import RunDir

    scores = score(RunDir(run_dir), table, round_, id_)
    write_scores(scores, output, id_)
    for remark in scores.remarks:
        typer.echo(f"{table.name}: {remark}")
    typer.echo(f"{output}: {len(scores.values)} rows")


def _fitted_despite_noise(run: RunDir) -> bool:
    """Return whether a run with differential privacy fitted its preprocessing to the data."""
    from hpc_fl.assemble.data_privacy import is_private
    from hpc_fl.data import Preprocessor

    try:
        config = run.kept_config()
    except ConfigError:  # A damaged configuration does not keep the model from being exported.
        return False
    return is_private(config) and not Preprocessor.loads(run.recipe.read_text()).declared


def _made_anew(run: RunDir, checkpoint: Path) -> dict[str, Tensor]:
    """The module's state where the checkpoint has but the parties': that of the configuration's model. Raises
    :class:`ConfigError` where the run had another one.
    """
    from hpc_fl import assemble
    from hpc_fl.comm.threads.transport import solo
    from hpc_fl.migrations import checkpoint_of_today
    from hpc_fl.resilience import CheckpointStore
    from hpc_fl.rundir import GIVEN
    from hpc_fl.state import party_substates
    from hpc_fl.training.executor import LocalBuffers

    if given := run.facts()[GIVEN]:
        raise ConfigError(
            f"{run.path}: its release did not keep the module's state, and the run was given its own "
            f"{' and '.join(given)} from Python: go on with it there, by hpc_fl.train(..., resume=True)"
        )
    config, alone = run.kept_config(), solo()
    dataset, device = assemble.make_dataset(config), assemble.pick_device("cpu", 0)
    model, _ = assemble.make_model(config, dataset, alone, device, None)
    round_ = int(checkpoint.name.removeprefix("round-"))
    snapshot = CheckpointStore(run.checkpoints).read(alone, range(config.parties), round=round_)
    assert snapshot is not None
    checkpoint_of_today(snapshot, model)
    buffers = LocalBuffers(model)
    buffers.restore(party_substates(snapshot.parties, "buffer"))
    model.load(snapshot.tensors["params"])
    buffers.enter_mean(alone)
    return model.state_dict()
