"""Commands for cross-site training without open ports at the sites: ``lead`` and ``site``."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from hpc_fl.cli.app import Settings, app, lasting_imports, load
from hpc_fl.cli.help import examples
from hpc_fl.errors import EXIT_RESUME, ConfigError, TransportError

if TYPE_CHECKING:
    from hpc_fl.comm.guard import StopSignals
    from hpc_fl.comm.tls.lead import LeadHub
    from hpc_fl.comm.tls.site import SiteHub
    from hpc_fl.config import Config

_MIN_SECURE_SITES: Final = 3
"""The fewest sites for which secure aggregation hides each site's update from the others."""
SITES = "The sites' names, separated by commas."
LISTEN = "The address to listen on: [ADDRESS]:PORT."
KEYS = "The folder with the key files of the lead and each site. Missing keys are generated."
TABLES = "This site's data files, as a glob: '/data/*.csv'."
LEAD = "HOST:PORT of the lead."
KEY = "The key file that this site received from the lead."
OWN = "Settings for this site only, such as data.decimal=, or device=cpu."
FOLDER = "The run's folder (default: runs/NAME-DATE-TIME)."
AGAIN = "Resume the run in --run-dir from the newest checkpoint that all sites have."


@app.command(epilog=examples("lead study.yaml --sites north,south,west"))
def lead(
    settings: Settings = None,
    sites: Annotated[str, typer.Option(help=SITES)] = "",
    listen: Annotated[str, typer.Option(help=LISTEN)] = ":7443",
    keys: Annotated[Path, typer.Option(help=KEYS)] = Path("keys"),
    run_dir: Annotated[Path | None, typer.Option(help=FOLDER)] = None,
    resume: Annotated[bool, typer.Option("--resume", help=AGAIN)] = False,
) -> None:
    """Coordinate a run of sites that connect to this machine over TLS.

    Each site runs hpc-fl site and needs no open port. The lead relays their messages.
    """
    from hpc_fl.comm.guard import StopSignals
    from hpc_fl.comm.tls.keys import make_keys
    from hpc_fl.comm.tls.lead import LeadHub
    from hpc_fl.config import dump_config
    from hpc_fl.privacy.packages import require_packages
    from hpc_fl.rundir import RunDir, new_folder

    if resume and run_dir is None:
        raise ConfigError("--resume: give the run's folder with --run-dir")
    config = load(settings, run_dir if resume else None)
    names = [name.strip() for name in sites.split(",") if name.strip()]
    if not names or not config.data.local:
        raise ConfigError("hpc-fl lead: expected --sites, and data.local=true: each site brings its own data")
    if config.exchange.secure is not None and len(names) < _MIN_SECURE_SITES:
        raise ConfigError(
            f"exchange.secure: got {len(names)} sites, but hiding each site's update needs at least 3"
        )
    if run_dir is not None and not resume and RunDir(run_dir).holds_run():
        raise ConfigError(
            f"--run-dir: {run_dir} holds a run; add --resume to continue it, or choose another folder"
        )
    require_packages()
    if new_keys := make_keys(keys, names):
        typer.echo(f"written: {', '.join(map(str, new_keys))}. Send each site its own key, privately")
    address = _address(listen, "--listen")
    folder = run_dir or new_folder(config).path
    greeting, signals = json.dumps({"config": dump_config(config), "resume": resume}), StopSignals()
    hub = LeadHub(
        address,
        keys / "lead.key",
        names,
        greeting,
        typer.echo,
        config.comm.timeout,
        within=config.cohort.within,
        fewest=min(len(names), 2 if config.exchange.secure is None else _MIN_SECURE_SITES),
        returned=lambda name: signals.ask(f"the return of {name}"),
    )
    typer.echo(
        f"waiting for {', '.join(names)} at port {hub.port}. There: hpc-fl site --lead HOST:{hub.port} --key "
        f"{names[0]}.key --data '/data/*.csv'"
    )
    hub.wait_for_sites()
    restart_args = [*(["--resume"] if not resume else []), *([] if run_dir else ["--run-dir", str(folder)])]
    _train(hub, config, folder, resume, [*restart_args, "--listen", f"{address[0]}:{hub.port}"], signals)


@app.command(epilog=examples("site --lead fl.example.org:7443 --key north.key --data '*.csv'"))
def site(
    lead: Annotated[str, typer.Option(help=LEAD)],
    key: Annotated[Path, typer.Option(help=KEY)],
    data: Annotated[str, typer.Option(help=TABLES)],
    name: Annotated[str | None, typer.Option(help="This site's name (default: the key file's name).")] = None,
    run_dir: Annotated[Path | None, typer.Option(help=FOLDER)] = None,
    own: Annotated[list[str] | None, typer.Argument(metavar="[key.sub=value ...]", help=OWN)] = None,
) -> None:
    """Join a lead's run with this site's data, which stay local."""
    import yaml

    from hpc_fl.comm.guard import StopSignals
    from hpc_fl.comm.tls.site import SiteHub
    from hpc_fl.config.load import apply_overrides
    from hpc_fl.data.files import matching_files
    from hpc_fl.privacy.packages import require_packages

    require_packages()
    matching_files(data, None)  # Fail before the other sites wait for this one.
    overrides = [f"data.train={json.dumps(data)}", f"data.site={json.dumps(name or key.stem)}", *(own or [])]
    _check_site_settings(overrides)
    hub = SiteHub(_address(lead, "--lead"), key, typer.echo)
    greeting = json.loads(hub.told)
    config = apply_overrides(yaml.safe_load(greeting["config"]), overrides)
    hub.timeout = config.comm.timeout
    typer.echo(f"all sites connected: run {config.name}, {config.rounds} rounds")
    signals = StopSignals(lambda name: hub.tell(f"{hub.who} asks all to stop ({name})"))
    _train(hub, config, run_dir, greeting["resume"], [], signals)


def _check_site_settings(given: list[str]) -> None:
    """Raise :class:`ConfigError` if the settings are valid for neither local tables nor local text."""
    from hpc_fl.config.load import apply_overrides

    problems = []
    for kind in ("files", "text"):
        try:
            apply_overrides({"data": {"name": kind, "local": True}}, given)
        except ConfigError as error:
            problems.append(error)
    if len(problems) > 1:
        raise problems[0]


def _address(text: str, option: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    if not port.isdecimal() or not int(port) < 1 << 16:
        raise ConfigError(f"{option}: got {text!r}, expected HOST:PORT, as fl.example.org:7443")
    return host.strip("[]"), int(port)


def _train(
    hub: LeadHub | SiteHub,
    config: Config,
    run_dir: Path | None,
    resume: bool,
    restart_args: list[str],
    signals: StopSignals,
) -> None:
    """Train over the hub, and re-execute this process if a connection is lost or a site rejoins.

    The new process gets ``restart_args`` in addition to this one's arguments, and resumes once all reconnect.
    """
    with lasting_imports():
        from hpc_fl.comm.tls.transport import transport_of
        from hpc_fl.session import train

    result = None
    try:
        result = train(config, transport=transport_of(hub), run_dir=run_dir, resume=resume, signals=signals)
    except (SystemExit, TransportError):
        if not hub.lost:
            raise
    if result is None or (hub.again and result.outcome.stopped):
        typer.echo("the run resumes once all sites have reconnected")
        sys.stdout.flush()
        os.execv(sys.executable, [sys.executable, "-m", "hpc_fl", *sys.argv[1:], *restart_args])
    if hub.rank:  # The lead has printed its own summary.
        typer.echo(f"ended after {result.outcome.rounds_done} rounds; the run's folder: {result.run_dir}")
    if result.outcome.stopped:
        raise typer.Exit(EXIT_RESUME)
