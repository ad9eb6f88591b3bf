"""MkDocs hooks that generate the API and CLI references, and publish the files that pages link to.

Pages link to each other by their paths in the repository, so that the links also work without MkDocs. The
hooks add the Markdown files of the root and of benchmarks/ to the site, and translate those links.
"""

from __future__ import annotations

import json
import posixpath
import re
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import typer
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

from hpc_fl.bench import BENCHMARKS
from hpc_fl.cli import app

ROOT: Final = Path(__file__).resolve().parents[2]
API: Final = Path(__file__).with_name("api.toml")
_SOURCES: Final = {path.relative_to(ROOT).as_posix() for path in ROOT.glob("hpc_fl/**/*.py")}
"""The package's files. A look-up in this set is case-sensitive on every file system."""
_REPORTS: Final = sorted(ROOT.joinpath("benchmarks").rglob("*.md"))
ROOT_PAGES: Final = {
    "README.md": "index.md",
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "contributing.md",
    **{str(path.relative_to(ROOT)): f"development/{path.relative_to(ROOT)}" for path in _REPORTS},
}
"""The place in the site of each page that is outside docs/."""
_LINK: Final = re.compile(r"(?<=\]\()(?![a-z]+:|#)([^)#\s]+)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the root's pages, the generated references, and the linked source files."""
    pages = {uri: (ROOT / name).read_text() for name, uri in ROOT_PAGES.items()}
    pages["reference/cli.md"] = cli_reference()
    for name, page in tomllib.loads(API.read_text()).items():
        pages[f"reference/api/{name}.md"] = api_page(page["title"], page["names"])
    for uri, text in pages.items():
        files.append(File.generated(config, uri, content=text))
    targets = {
        _target(file.src_uri, link)
        for file in files.documentation_pages()
        for link in _LINK.findall(file.content_string)
    }
    for target in sorted(targets):
        if (uri := _uri(target)).startswith("source/") and (ROOT / target).is_file():
            files.append(File.generated(config, uri, abs_src_path=str(ROOT / target)))
    return files


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Translate links between paths in the repository into links between files of the site."""
    here = page.file.src_uri

    def translated(match: re.Match[str]) -> str:
        return posixpath.relpath(_uri(_target(here, match[0])), posixpath.dirname(here) or ".")

    return _LINK.sub(translated, markdown)


def _target(page_uri: str, link: str) -> str:
    """Return the path in the repository that a page's link points to."""
    page = next((path for path, uri in ROOT_PAGES.items() if uri == page_uri), f"docs/{page_uri}")
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), link))


def _uri(target: str) -> str:
    """Return the place in the site of a path in the repository."""
    if target.startswith("docs/"):
        return target.removeprefix("docs/")
    return ROOT_PAGES.get(target, f"source/{target}.txt")


def api_page(title: str, names: Mapping[str, Sequence[str]]) -> str:
    """Return a page of the API reference, with a section for each of the ``names`` by module."""
    sections = [f"# {title}\n"]
    for module, members in names.items():
        for name in members:
            path = f"{module}.{name}"
            options: dict[str, object] = {"heading": path, "toc_label": name}
            if (
                module == "hpc_fl.optimizers"
            ):  # DiLoCo's methods are those of a base class that is not public.
                options["inherited_members"] = True
            if (
                path.replace(".", "/") + ".py" in _SOURCES
            ):  # The function's module has its name, and hides it.
                path += f".{name}"
            sections.append(f"::: {path}\n    options: {json.dumps(options)}\n")
    return "\n".join(sections)


def cli_reference() -> str:
    """Return a page with the help text of every command and benchmark."""
    group: Any = typer.main.get_command(app)
    root = group.make_context("hpc-fl", [], resilient_parsing=True, terminal_width=110, max_content_width=110)
    sections = [f"# Command line\n\n```text\n{group.get_help(root)}\n```\n"]
    visible = [name for name in group.list_commands(root) if not group.commands[name].hidden]
    for name, *arguments in [*([name] for name in visible), *(["bench", name] for name in BENCHMARKS)]:
        command, title = group.commands[name], " ".join([name, *arguments])
        context = command.make_context(name, arguments, parent=root, resilient_parsing=True)
        sections.append(f"## {title}\n\n```text\n{command.get_help(context)}\n```\n")
    return "\n".join(sections)
