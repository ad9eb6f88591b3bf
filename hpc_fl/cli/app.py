"""The Typer application, and helpers that load a configuration from command-line arguments."""

from __future__ import annotations

import gc
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hpc_fl.cli.help import GroupedCommands
from hpc_fl.errors import ConfigError, StoppedRunWarning

if TYPE_CHECKING:
    from hpc_fl.config import Config

app = typer.Typer(
    name="hpc-fl",
    cls=GroupedCommands,
    epilog="Run hpc-fl COMMAND --help for a command's options and examples.",
    help="Federated and decentralised training over MPI or torch.distributed.",
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
)


def _show_version(wanted: bool) -> None:
    if wanted:
        from importlib.metadata import version

        typer.echo(f"hpc-fl {version('hpc_fl')}")
        raise typer.Exit


@app.callback()
def _common(
    _version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Print the version.")
    ] = False,
) -> None:
    warnings.simplefilter("ignore", StoppedRunWarning)  # Its advice is for Python scripts.


Settings = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="[CONFIG.yaml] [key.sub=value ...]",
        help="A YAML configuration file, and settings that override it.",
    ),
]
PolicyFile = Annotated[
    Path | None,
    typer.Option(help="A YAML file with the conditions under which this site's data take part (data.local)."),
]
Folder = Annotated[Path, typer.Argument(help="The run's folder.")]


@contextmanager
def lasting_imports() -> Iterator[None]:
    """Hide the objects that the enclosed imports create from the garbage collector.

    Importing torch creates half a million objects that live until the process ends. Scanning them would slow
    down the import, the round loop and the exit.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def is_script(word: str) -> bool:
    """Return whether an argument names a Python script, and is no setting whose value ends like one."""
    return word.endswith(".py") and ("=" not in word or Path(word).is_file())


def split_settings(settings: list[str]) -> tuple[Path | None, list[str]]:
    """Return the configuration file among the settings, if there is one, and the overrides."""
    files = [word for word in settings if "=" not in word]
    if len(files) > 1:
        raise ConfigError(f"{files[1]!r}: give only one configuration file; write overrides as key.sub=value")
    path = Path(files[0]) if files else None
    overrides = [word for word in settings if "=" in word]
    return path, overrides


def with_elastic(settings: list[str]) -> list[str]:
    """Return the settings with the override that ``--elastic`` stands for."""
    if "elastic.enabled=false" in settings:
        raise ConfigError("elastic.enabled: got false, which contradicts --elastic and --join; remove it")
    return [*settings, "elastic.enabled=true"]


def load(settings: list[str] | None, resumed: Path | None = None) -> Config:
    """Load the configuration from an optional YAML path and ``key=value`` overrides.

    Without a path, the overrides apply to the stored configuration of the run in ``resumed``, if there is
    one.
    """
    from hpc_fl.config import load_config
    from hpc_fl.config.load import apply_overrides

    path, overrides = split_settings(settings or [])
    if path is None and resumed is not None:
        from hpc_fl.comm.launchers import launched
        from hpc_fl.engine.rundir import RunDir

        if (folder := RunDir(resumed)).holds_run():
            stored = (folder.edited_config() or folder.kept_config()).tree()
            if (launch := launched()) is not None and launch.needs_torch:
                stored["comm"]["transport"] = "auto"  # The stored choice was made for another launcher.
            # With auto, a resumed run keeps vmap, unless the overrides split the model.
            if stored["training"]["executor"] == "vmap":
                stored["training"]["executor"] = "auto"
            # The run takes these over from its folder too, unless the overrides ask for another split.
            stored["parallel"] |= {"trace": None, "microbatches": None}
            # The stored elastic settings apply only if the overrides ask for an elastic run again.
            fresh_elastic = apply_overrides(stored | {"elastic": {}}, overrides)
            return apply_overrides(stored, overrides) if fresh_elastic.elastic.enabled else fresh_elastic
    return load_config(path, overrides)


def files_read(settings: list[str] | None, config: Config | None) -> list[Path | str | None]:
    """Return the configuration's file, and the files and folders that it names."""
    from hpc_fl.config.scopes import leaves
    from hpc_fl.sites.policy.paths import files_to_open

    named = {} if config is None else files_to_open(leaves(config.tree()))
    return [split_settings(settings or [])[0], *(path for paths in named.values() for path in paths)]


def warn_of_settings(*configs: Config) -> None:
    """Print each warning about the settings once, for a command that does not train in this process."""
    from hpc_fl.config.surprises import setting_warnings

    for text in dict.fromkeys(text for config in configs for text in setting_warnings(config)):
        typer.echo(f"hpc-fl: warning: {text}", err=True)


def newest_run(settings: list[str]) -> Path:
    """Return the newest run's folder. If the settings have a file or a name, only runs of that name count."""
    from hpc_fl.engine import rundir

    config = load(settings)
    named = any("=" not in word or word.startswith("name=") for word in settings)
    return rundir.newest_run(config.runs, config.name if named else None).path
