"""The command ``lead``, which coordinates sites that have no open ports."""

from __future__ import annotations

import json
import logging
import os
import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hpc_fl.cli.app import PolicyFile, Settings, app, load
from hpc_fl.cli.help import examples
from hpc_fl.cli.reconnect import (
    FOLDER,
    RESTARTED,
    parse_address,
    report_connection,
    sites_needed,
    train_over,
)
from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from hpc_fl.config import Config

SITES = "The sites' names, separated by commas."
LISTEN = "The address to listen on: [ADDRESS]:PORT."
KEYS = "The folder with the key files of the lead and each site. Missing keys are generated."
AGAIN = "Resume the run in --run-dir from the newest checkpoint that all sites have."


@app.command(epilog=examples("lead study.yaml --sites north,south,west"))
def lead(
    settings: Settings = None,
    sites: Annotated[str, typer.Option(help=SITES)] = "",
    listen: Annotated[str, typer.Option(help=LISTEN)] = ":7443",
    keys: Annotated[Path, typer.Option(help=KEYS)] = Path("keys"),
    run_dir: Annotated[Path | None, typer.Option(help=FOLDER)] = None,
    resume: Annotated[bool, typer.Option("--resume", help=AGAIN)] = False,
    policy: PolicyFile = None,
) -> None:
    """Coordinate a run of sites that connect to this machine over TLS.

    Each site runs hpc-fl site and needs no open port. The lead relays their messages.
    """
    from hpc_fl.comm.guard import StopSignals
    from hpc_fl.config.accept import TWO_SITES
    from hpc_fl.engine.rundir import new_folder, unfinished_run
    from hpc_fl.privacy.opened import MIN_SECURE_SITES
    from hpc_fl.privacy.packages import require_packages
    from hpc_fl.sites.policy import load_policy
    from hpc_fl.sites.policy.review import SiteRules
    from hpc_fl.sites.tls.keys import make_keys
    from hpc_fl.sites.tls.lead import LeadHub

    if resume and run_dir is None:
        raise ConfigError("--resume: give the run's folder with --run-dir")
    config = load(settings, run_dir if resume else None)
    rules = SiteRules(None if policy is None else load_policy(policy))
    names = [name.strip() for name in sites.split(",") if name.strip()]
    _check_run(config, names, None if resume else run_dir)
    require_packages()

    # Replacing a key file revokes the old key, which must not happen in the middle of a run.
    if RESTARTED not in os.environ and (new_keys := make_keys(keys, names)):
        typer.echo(
            f"written: {', '.join(map(str, new_keys))}. Send each site its own key, privately. Any earlier "
            "key of these names is revoked."
        )

    address = parse_address(listen, "--listen")
    if run_dir is None and (earlier := unfinished_run(config)):
        command = shlex.join(["hpc-fl", *sys.argv[1:], "--resume", "--run-dir", str(earlier.path)])
        typer.echo(f"starting a new run, but {earlier.path} is unfinished. To resume that instead: {command}")
    folder = run_dir or new_folder(config).path

    signals = StopSignals()
    # With cohort.within, the run may begin without absent sites, but not with fewer than these.
    hides_sites = config.exchange.secure is not None and TWO_SITES not in config.accept
    fewest_sites = max(MIN_SECURE_SITES if hides_sites else 2, sites_needed())
    # Each site receives this when the run begins.
    greeting = json.dumps({"resume": resume, "timeout": config.comm.timeout})
    hub = LeadHub(
        address,
        keys / "lead.key",
        names,
        greeting,
        report_connection,
        config.comm.timeout,
        within=config.cohort.within,
        fewest=min(len(names), fewest_sites),
        # A site that connects late stops the run at a checkpoint, from which all resume together.
        returned=lambda name: signals.ask(f"the return of {name}"),
    )
    typer.echo(
        f"waiting for {', '.join(names)} at port {hub.port}. There: hpc-fl site --lead HOST:{hub.port} --key "
        f"{names[0]}.key --data '/data/*.csv'\nthe run's folder: {folder}"
    )
    hub.wait_for_sites()

    restart_args = ["--resume", "--run-dir", str(folder), "--listen", f"{address[0]}:{hub.port}"]
    train_over(hub, config, rules, signals, run_dir=folder, resume=resume, restart_args=restart_args)


def _check_run(config: Config, names: list[str], new_folder: Path | None) -> None:
    """Raise :class:`ConfigError` if the run cannot be led, and warn of a setting that sites do not take."""
    from hpc_fl.core.telemetry.log import print_and_log
    from hpc_fl.engine.features.privacy.opened import require_enough_sites
    from hpc_fl.engine.rundir import RunDir
    from hpc_fl.sites.policy.reconcile import DEFAULT_LEAST

    if not names or not config.data.local:
        raise ConfigError("hpc-fl lead: expected --sites, and data.local=true: each site brings its own data")
    if config.exchange.secure is not None:
        require_enough_sites(config, len(names))
    if new_folder is not None:
        RunDir(new_folder).require_unused(config)
    if (least := getattr(config.data, "least", DEFAULT_LEAST)) < DEFAULT_LEAST:
        text = f"data.least: got {least}, but a site keeps {DEFAULT_LEAST} unless it sets data.least itself"
        print_and_log(__name__, logging.WARNING, f"warning: {text}")
