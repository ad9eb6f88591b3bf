"""The command that manages the keys of a lead and its sites: ``keys``."""

from __future__ import annotations

from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from hpc_fl.cli.app import app
from hpc_fl.cli.help import examples
from hpc_fl.errors import ConfigError

if TYPE_CHECKING:
    from hpc_fl.sites.tls.revocation import IssuedKey

_LEAD_KEY_LIMIT: Final = (
    "A site accepts the lead's old key until it has a key file that was issued after the lead's new one. If "
    "somebody else may have the old key, replace the lead's key and then those of all sites."
)


class Action(StrEnum):
    LIST = "list"
    REVOKE = "revoke"
    REPLACE = "replace"


@app.command(epilog=examples("keys", "keys revoke north", "keys replace north south --keys /srv/keys"))
def keys(
    action: Annotated[Action, typer.Argument(help="What to do.")] = Action.LIST,
    names: Annotated[list[str] | None, typer.Argument(metavar="[NAME ...]", help="Sites, or lead.")] = None,
    folder: Annotated[Path, typer.Option("--keys", help="The lead's folder of key files.")] = Path("keys"),
) -> None:
    """List, revoke or replace the keys of a lead and its sites.

    Replacing a key revokes the old one. A running lead refuses a revoked key at its next connection.
    """
    from hpc_fl.privacy.packages import require_packages
    from hpc_fl.sites.tls.certificates import LEAD
    from hpc_fl.sites.tls.keys import replace_keys, revoke_keys

    require_packages()
    names = [name.strip() for word in names or [] for name in word.split(",") if name.strip()]
    if action is Action.LIST:
        _print_keys(folder, names)
        return
    if not names:
        raise ConfigError(f"hpc-fl keys {action}: name the sites, as in: hpc-fl keys {action} north")
    if action is Action.REVOKE:
        revoke_keys(folder, names)
        typer.echo(f"revoked: {', '.join(names)}")
    else:
        written = ", ".join(map(str, replace_keys(folder, names)))
        typer.echo(f"written: {written}. The old keys are revoked. Send each site its own key, privately")
    typer.echo("A site that is in a run stays connected. To disconnect it, stop the lead and resume the run.")
    if LEAD in names:
        typer.echo(_LEAD_KEY_LIMIT)


def _print_keys(folder: Path, names: list[str]) -> None:
    from hpc_fl.sites.tls.keys import known_keys

    issued = known_keys(folder, names)
    if not issued:
        raise ConfigError(f"--keys: {folder} holds no keys; hpc-fl lead creates them")
    width = max(map(len, ["name", *issued]))
    typer.echo(f"{'name':{width}}  expires     state")
    for name in names or sorted(issued):
        typer.echo(f"{name:{width}}  {issued[name].expires}  {_state(folder / f'{name}.key', issued[name])}")


def _state(file: Path, key: IssuedKey) -> str:
    from hpc_fl.sites.tls.certificates import read_certificate

    if key.revoked:
        return f"revoked on {key.revoked}"
    if not file.exists():
        return "no file: the next hpc-fl lead with this name replaces it"
    certificate = read_certificate(file)
    if certificate.serial != key.serial:
        return f"{file.name} holds a revoked key, not this one"
    if certificate.date_problem():
        return "expired" if certificate.expires < datetime.now(UTC) else "not valid yet"
    return "expires soon" if certificate.expiry_warning() else "valid"
