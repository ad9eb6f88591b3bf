"""The command ``site``, which joins a lead's run."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from hpc_fl.cli.app import PolicyFile, app
from hpc_fl.cli.help import examples
from hpc_fl.cli.reconnect import FOLDER, parse_address, report_connection, train_over
from hpc_fl.errors import ConfigError

TABLES = "This site's data files, as a glob: '/data/*.csv'. Omit it if your own function loads the data."
LEAD = "HOST:PORT of the lead."
KEY = "The key file that this site received from the lead."
_OVERRIDES_HELP = "This site's settings, such as device=cpu. Each takes effect, or the site refuses the run."


@app.command(
    epilog=examples("site --lead fl.example.org:7443 --key north.key --data '*.csv' --policy policy.yaml")
)
def site(
    lead: Annotated[str, typer.Option(help=LEAD)],
    key: Annotated[Path, typer.Option(help=KEY)],
    data: Annotated[str | None, typer.Option(help=TABLES)] = None,
    name: Annotated[str | None, typer.Option(help="This site's name (default: the key file's name).")] = None,
    run_dir: Annotated[Path | None, typer.Option(help=FOLDER)] = None,
    overrides: Annotated[
        list[str] | None, typer.Argument(metavar="[key.sub=value ...]", help=_OVERRIDES_HELP)
    ] = None,
    policy: PolicyFile = None,
) -> None:
    """Join a lead's run with this site's data, which stay local.

    The site checks the lead's configuration against its settings and its policy, and prints what the run will
    open, import and send, before it opens any data.
    """
    from hpc_fl.comm.guard import StopSignals
    from hpc_fl.privacy.packages import require_packages
    from hpc_fl.sites.policy import load_policy
    from hpc_fl.sites.policy.paths import forbidden_files
    from hpc_fl.sites.policy.review import SiteRules
    from hpc_fl.sites.policy.settings import SiteSettings
    from hpc_fl.sites.tls.site import SiteHub
    from hpc_fl.tables.datasets import matching_files

    # Whatever can fail without the lead fails before the other sites wait for this one.
    require_packages()
    settings = SiteSettings.parse(name or key.stem, data, overrides or [])
    config = settings.start_config()
    conditions = None if policy is None else load_policy(policy)
    if data is not None:
        # This call raises if the pattern matches no file.
        matching_files(data, None)
        for conflict in forbidden_files({"data.train": data}, conditions.files if conditions else None):
            raise ConfigError(f"--data: {conflict.reason}")

    hub = SiteHub(parse_address(lead, "--lead"), key, report_connection)
    resume, timeout = _read_greeting(hub.told)
    # The lead's time limit applies unless this site has set its own.
    hub.timeout = config.comm.timeout if "comm.timeout" in settings.values else timeout
    report_connection("all sites connected")

    signals = StopSignals(hub.announce_stop)
    train_over(hub, config, SiteRules(conditions, settings), signals, run_dir=run_dir, resume=resume)


def _read_greeting(text: str) -> tuple[bool, float | None]:
    """Return whether the lead resumes a run, and its time limit for each wait."""
    try:
        greeting = json.loads(text)
    except ValueError, RecursionError:
        greeting = None
    match greeting:
        case {"resume": bool(resume), "timeout": float() | None as timeout}:
            return resume, timeout
    raise ConfigError("the lead's greeting is malformed; install the same release of hpc_fl on both sides")
