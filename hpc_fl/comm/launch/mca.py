"""The Open MPI parameters that the user or the site has set. Only the standard library is imported.

The environment outranks Open MPI's parameter files, so a default that we put there must yield to them.
"""

import os
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

PREFIX: Final = "OMPI_MCA_"
"""The start of a parameter's environment variable."""
_SITE_FILE: Final = "openmpi-mca-params.conf"


def chosen_value(parameter: str) -> str | None:
    """Return a parameter's value in the environment, or else in a parameter file, or else None."""
    if PREFIX + parameter in os.environ:
        return os.environ[PREFIX + parameter]
    # A line reads "name = value", or "--mca name value" as on the command line.
    setting = re.compile(
        rf"^[ \t]*(?:{parameter}[ \t]*=|--?mca[ \t]+{parameter}[ \t])([^#\n]*)", re.MULTILINE
    )
    for file in _parameter_files():
        with suppress(OSError, RuntimeError):  # There is no such file, or no home folder.
            if values := setting.findall(Path(file).expanduser().read_text(errors="replace")):
                return str(values[-1]).strip().strip("\"'")
    return None


def also_excluding(selection: str | None, components: str) -> str:
    """Add comma-separated components to a selection such as "^a,b". One without the ^ stays as it is."""
    if selection and not selection.startswith("^"):
        return selection
    names = f"{(selection or '').lstrip('^')},{components}".split(",")
    return "^" + ",".join(dict.fromkeys(filter(None, names)))


def _parameter_files() -> list[str]:
    """Return the files that Open MPI reads, in falling precedence."""
    tuning = [os.environ.get(f"{PREFIX}mca_base_{kind}_file_prefix", "") for kind in ("envar", "param")]
    files = os.environ.get(f"{PREFIX}mca_base_param_files") or os.environ.get(f"{PREFIX}mca_param_files")
    files = files or f"~/.openmpi/mca-params.conf,{_site_folder() / _SITE_FILE}"
    return [file for file in re.split("[,:]", ",".join([*tuning, files])) if file]


def _site_folder() -> Path:
    """Return the folder with the configuration of Open MPI's installation."""
    if folder := os.environ.get("OPAL_SYSCONFDIR"):
        return Path(folder)
    # A wheel or conda installs Open MPI beside Python.
    beside = Path(os.environ.get("OPAL_PREFIX") or sys.prefix, "etc")
    return beside if (beside / _SITE_FILE).exists() else _built_in_folder() or beside


@cache
def _built_in_folder() -> Path | None:
    """Ask the Open MPI on PATH for that folder, which each distribution puts elsewhere."""
    if (program := shutil.which("ompi_info")) is None:
        return None
    command = [program, "--path", "sysconfdir", "--parsable"]
    try:
        answer = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
    except OSError, subprocess.TimeoutExpired:
        return None
    folder = re.search(r"^path:sysconfdir:(.+)", answer.stdout, re.MULTILINE)
    return Path(folder[1]) if folder else None
