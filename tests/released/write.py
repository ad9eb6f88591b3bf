"""Write what a release offered into tests/released/COMMIT: `python tests/released/write.py COMMIT [RUNS]`.

interface.pyi        packages as classes, their dots doubled: the names of docs/tools/api.toml
commands.txt         command lines with every option, and those of the documentation
configurations.yaml  every key and every value, and the files of configs/
train.sbatch         the job script that users copy
examples/            docs/examples as they were
runs.tar.gz          the contents of the folder RUNS, if that is given
"""

import ast
import gzip
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import griffe

HERE: Final = Path(__file__).resolve().parent
API: Final = Path("docs/tools/api.toml")


def offered(root: Path) -> Iterator[tuple[str, str]]:
    """Yield the (module, name) pairs of the API reference of the release at `root`."""
    for page in tomllib.loads(root.joinpath(API).read_text()).values():
        for module, names in page["names"].items():
            yield from ((module, name) for name in names)


def definition_of(package: Any, module: str, name: str) -> Any:
    """Return griffe's object for a name that `module` offers."""
    definition = package[f"{module}.{name}".removeprefix("hpc_fl.")]
    if definition.is_module:  # The function's module has its name, and hides it.
        definition = definition[name]
    return definition.final_target if definition.is_alias else definition


def interface(root: Path) -> str:
    """Return a stub of the offered functions and classes, with their arguments and public members."""
    package = griffe.load(
        "hpc_fl", search_paths=[root], try_relative_path=False, allow_inspection=False, resolve_aliases=True
    )
    lines = []
    previous_module = ""
    described = set[str]()
    for module, name in sorted(set(offered(root))):
        definition = definition_of(package, module, name)
        if module != previous_module:
            lines.append(f"class {module.replace('.', '__')}:")
        previous_module = module
        lines += [f"    {line}" for line in _described(definition, name, described)]
    return "\n".join(lines) + "\n"


def _described(definition: Any, name: str, described: set[str]) -> Iterator[str]:
    """Yield a stub's lines. Skip the members whose paths are in `described`, and add the others to it."""
    if definition.is_function:
        yield f"def {name}({_arguments(definition)}): ..."
        return
    if not definition.is_class:
        yield f"{name} = ..."
        return
    members = {key: member for key, member in definition.all_members.items() if _public(key)}
    constructor = members.pop("__init__", None)
    lines = [f"def __init__({_arguments(definition)}): ..."] if constructor or definition.parameters else []
    values = []
    for key, member in sorted(members.items()):
        target = member.final_target if member.is_alias else member
        if not target.is_class and target.path not in described:
            described.add(target.path)
            if target.is_function:
                lines += _described(target, key, described)
            else:
                values.append(key)
    yield f"class {name}:"
    yield from (f"    {line}" for line in [*lines, " = ".join([*values, "..."])])


def _public(name: str) -> bool:
    return not name.startswith("_") or name in ("__init__", "__call__", "__len__", "__contains__")


def _arguments(function: Any) -> str:
    """Return the parameters as in a definition, with `...` for every default."""
    words = []
    has_star = False
    for parameter in function.parameters:
        kind = str(parameter.kind.value)
        if kind == "keyword-only" and not has_star:
            words.append("*")
        has_star = has_star or kind in ("keyword-only", "variadic positional")
        mark = {"variadic positional": "*", "variadic keyword": "**"}.get(kind, "")
        optional = parameter.default is not None and not mark
        words.append(f"{mark}{parameter.name}{'=...' if optional else ''}")
    return ", ".join(words)


def pack(folder: Path, archive: Path) -> None:
    """Pack the contents of `folder`, with modes and links. The archive's bytes depend on no time or owner."""
    with (
        archive.open("wb") as file,
        gzip.GzipFile(filename="", mode="wb", fileobj=file, mtime=0) as compressed,
        tarfile.open(fileobj=compressed, mode="w") as tar,
    ):
        for path in sorted(folder.iterdir()):
            tar.add(path, path.name, filter=_without_time_and_owner)  # This adds a folder's files in order.


def _without_time_and_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.mtime = 0
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def main(commit: str, runs: str | None = None) -> None:
    folder = HERE / commit
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary)
        git = ["git", "archive", commit]
        archive = subprocess.run(git, cwd=HERE.parents[1], check=True, capture_output=True)
        subprocess.run(["tar", "-x", "-C", root], input=archive.stdout, check=True)
        shutil.rmtree(folder / "examples", ignore_errors=True)  # what else is there is not written here
        ignored = shutil.ignore_patterns("__pycache__")
        shutil.copytree(root / "docs" / "examples", folder / "examples", ignore=ignored)
        shutil.copy(root / "slurm" / "train.sbatch", folder)
        folder.joinpath("interface.pyi").write_text(interface(root))
        # The release itself says what it takes.
        command = [sys.executable, str(HERE / "write_settings.py"), str(folder)]
        subprocess.run(command, cwd=root, check=True, env=os.environ | {"PYTHONPATH": str(root)})
    if runs is not None:
        pack(Path(runs), folder / "runs.tar.gz")


if __name__ == "__main__":
    main(*sys.argv[1:])
