"""The part that ``lead`` and ``site`` share: training over a TLS hub, and reconnecting after a loss."""

from __future__ import annotations

import logging
import os
import shlex
import sys
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Final

import typer

from hpc_fl.cli.app import lasting_imports
from hpc_fl.comm.launch.python import module_command
from hpc_fl.errors import EXIT_RESUME, ConfigError, TransportError

if TYPE_CHECKING:
    from hpc_fl.comm.guard import StopSignals
    from hpc_fl.config import Config
    from hpc_fl.sites.policy.review import SiteRules
    from hpc_fl.sites.tls.lead import LeadHub
    from hpc_fl.sites.tls.site import SiteHub

RESTARTED: Final = "HPC_FL_RESTARTED"
"""The environment variable that is set in a process which has replaced itself to reconnect.

Its value is the number of sites without which the run cannot continue, or 0.
"""
FOLDER: Final = "The run's folder (default: runs/NAME-DATE-TIME)."
_LOGGER: Final = "hpc_fl.connections"
_WARNINGS: Final = ("warning: ", "refused: ")


def report_connection(text: str) -> None:
    """Print a line about the connections, and log it."""
    from hpc_fl.core.telemetry.log import log_displayed

    level = logging.WARNING if text.startswith(_WARNINGS) else logging.INFO
    log_displayed(_LOGGER, level, text.removeprefix("warning: "))
    typer.echo(text)


def parse_address(text: str, option: str) -> tuple[str, int]:
    """Return the host and the port of ``HOST:PORT``, or raise :class:`ConfigError` for ``option``."""
    host, _, port = text.rpartition(":")
    # A port has 16 bits. An IPv6 host is written in square brackets.
    if not port.isdecimal() or not int(port) < 1 << 16:
        raise ConfigError(f"{option}: got {text!r}, expected HOST:PORT, as fl.example.org:7443")
    return host.strip("[]"), int(port)


def sites_needed() -> int:
    """Return the number of sites that a secure sum needs before this process can resume, or 0."""
    value = os.getenv(RESTARTED, "")
    return int(value) if value.isdecimal() else 0


def arguments_with(options: Sequence[str]) -> list[str]:
    """Return this process's arguments, in which ``options`` and their values replace those of their names."""
    takes_value = {option for option, value in pairwise(options) if not value.startswith("--")}
    names = {option for option in options if option.startswith("--")}

    # Drop the old values, and then the old options, which may be written --name=value.
    kept = (word for previous, word in pairwise(sys.argv) if previous not in names & takes_value)
    return [*(word for word in kept if word.partition("=")[0] not in names), *options]


def train_over(
    hub: LeadHub | SiteHub,
    config: Config,
    rules: SiteRules,
    signals: StopSignals,
    *,
    run_dir: Path | None,
    resume: bool,
    restart_args: Sequence[str] = (),
) -> None:
    """Train over the hub, and re-execute this process if a connection is lost or a site rejoins.

    The new process gets ``restart_args`` in addition to this one's other arguments. It reads the policy
    again, reviews the configuration again, and resumes once all have reconnected.
    """
    with lasting_imports():
        from hpc_fl.engine.session import train
        from hpc_fl.privacy.opened import RepeatedSumError
        from hpc_fl.sites.tls.transport import transport_of

    result = None
    needed = 0
    try:
        transport = transport_of(hub)
        result = train(
            config, transport=transport, run_dir=run_dir, resume=resume, signals=signals, policy=rules
        )
    except (SystemExit, TransportError) as error:
        cause = error.__cause__  # An error of all ranks has been printed, and has become a SystemExit.
        # Secure aggregation must not repeat a sum without some of its parties, because the difference would
        # reveal their updates. The restarted process therefore waits for more sites.
        if isinstance(cause, RepeatedSumError) and cause.missing and hub.size > sites_needed():
            needed = hub.size  # One more site than now, because the size includes the lead.
        elif not hub.lost:
            raise

    # Either the run has failed above, or it has stopped to admit a returning site (``hub.again``).
    if result is None or (hub.again and result.outcome.stopped):
        report_connection("the run resumes once all sites have reconnected")
        sys.stdout.flush()
        os.environ[RESTARTED] = str(needed)
        os.execv(sys.executable, [*module_command(), *arguments_with(restart_args)])

    if hub.rank:  # The lead has printed its own summary.
        why = f" ({result.outcome.reached})" if result.outcome.reached else ""
        typer.echo(
            f"ended after {result.outcome.rounds_done} rounds{why}; the run's folder: {result.run_dir}"
        )
    if result.site_report is not None:
        typer.echo(f"this site's own report: {result.site_report}")
    if result.outcome.stopped:
        typer.echo(f"hpc-fl: to resume: {shlex.join(['hpc-fl', *arguments_with(restart_args)])}", err=True)
        raise typer.Exit(EXIT_RESUME)
