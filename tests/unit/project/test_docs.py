"""The documentation says what the code does: keys, links, command lines, YAML and Python in fenced blocks."""

from __future__ import annotations

import ast
import inspect
import re
import shlex
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import typer
import yaml

import benchmarks.__main__
import hpc_fl
from hpc_fl import bench
from hpc_fl.cli import app
from hpc_fl.config import load_config, make_config
from hpc_fl.engine.resumed_config import _CHANGEABLE_ON_RESUME

ROOT: Final = Path(__file__).resolve().parents[3]
FOLDER_PAGES: Final = [ROOT / folder / "README.md" for folder in ("kernels", "scripts", "slurm", "tests")]
MANUAL: Final = sorted(ROOT.joinpath("docs").rglob("*.md"))
PAGES: Final = sorted(
    [*ROOT.glob("*.md"), *MANUAL, *ROOT.joinpath("benchmarks").rglob("*.md"), *FOLDER_PAGES]
)
IDS: Final = [str(page.relative_to(ROOT)) for page in PAGES]
QUIET: Final = {"progress": False, "tensorboard": False, "report": False}

_FENCE: Final = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_LINK: Final = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
_COMMAND: Final = re.compile(r"(?:^|[\s/])hpc-fl\s+(.*)$")
_BENCHMARK: Final = re.compile(r"python -m benchmarks\s+(.*)$")

each_page = pytest.mark.parametrize("page", PAGES, ids=IDS)


def blocks(page: Path, *languages: str) -> list[str]:
    """The fenced blocks of a page in these languages."""
    return [text for language, text in _FENCE.findall(page.read_text()) if language in languages]


def commands(page: Path, program: re.Pattern[str] = _COMMAND) -> Iterator[list[str]]:
    """The words behind the program on each command line of a page's fenced blocks."""
    for block in blocks(page, "", "sh", "bash"):
        # mpirun's application contexts stand behind colons.
        for line in block.replace("\\\n", " ").replace(" : ", "\n").splitlines():
            found = program.search(line.split(" #")[0].strip())
            if found:
                yield shlex.split(found[1])


def anchors(page: Path) -> set[str]:
    """The fragments that the headings of a page can be reached by."""
    prose = _FENCE.sub("", page.read_text())
    headings = re.findall(r"^#+ (.+)$", prose, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def table_rows(text: str) -> list[list[str]]:
    """The cells of each row of the tables in a text, without the headers."""
    rows = re.findall(r"^\|(?!-)(.+)\|$(?!\n\|-)", _FENCE.sub("", text), re.MULTILINE)
    return [[cell.strip() for cell in row.split("|")] for row in rows]


def section(page: Path, heading: str) -> str:
    return page.read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]


def section_table(page: Path, heading: str) -> list[list[str]]:
    rows = table_rows(section(page, heading))
    assert rows, heading
    return rows


def figures_without_source(claim: str, folder: Path) -> list[str]:
    """The figures of a claim that are on none of the pages that it links to."""
    pages = [(folder / link.partition("#")[0]).read_text() for link in _LINK.findall(claim)]
    text = " ".join(pages).replace("*", "").replace(claim.replace("*", ""), "")
    wording = re.sub(r"\]\(.*?\)", "", claim)
    figures = re.findall(r"\d+(?:\.\d+)?%?(?: ± \d+\.\d+| m?s\b| to \d+ times)?", wording)
    return [figure for figure in figures if not re.search(rf"(?<![\d.]){re.escape(figure)}(?!\d)", text)]


def run_block(text: str, name: str) -> dict[str, Any]:
    """The names that a Python block defines."""
    names: dict[str, Any] = {"__name__": name}
    exec(compile(text, name, "exec", dont_inherit=True), names)
    return names


def test_every_promise_of_the_threat_model_names_a_test_that_exists():
    page = (ROOT / "docs" / "privacy" / "threat-model.md").read_text()
    table = page.partition("| Promise | Test |\n|---|---|\n")[2].partition("\n\n")[0]
    sources = "".join(file.read_text() for file in ROOT.glob("tests/unit/**/test_*.py"))
    assert table
    for row in table.splitlines():
        assert f"def {row.split('|')[2].strip(' `')}(" in sources, row


@each_page
def test_relative_links_lead_somewhere(page: Path) -> None:
    prose = _FENCE.sub("", page.read_text())
    for link in _LINK.findall(prose):
        if re.match(r"[a-z]+:", link):
            continue
        name, _, fragment = link.partition("#")
        target = (page.parent / name).resolve() if name else page
        assert target.exists(), f"{link} is dead"
        if fragment and target.suffix == ".md":
            assert fragment in anchors(target), f"{link}: no such heading in {target.name}"


@each_page
def test_command_lines_are_understood(page: Path) -> None:
    group: Any = typer.main.get_command(app)
    for words in commands(page):
        name, *arguments = words
        assert name in group.commands, f"hpc-fl {name}: no such command"
        context = group.commands[name].make_context(name, arguments)  # raises for an option that is not there
        settings = [word for word in context.params.get("settings") or [] if "=" in word]
        files = [ROOT / word for word in context.params.get("settings") or [] if "=" not in word]
        if name != "bench" and all(file.exists() for file in files):
            load_config(next(iter(files), None), settings)


def test_each_benchmark_is_run_by_the_command_that_has_it() -> None:
    command: Any = typer.main.get_command(benchmarks.__main__.app)
    lines = [words for page in PAGES for words in commands(page, _BENCHMARK)]
    assert lines
    for words in lines:
        given = command.make_context("benchmarks", words).params
        keys = {setting.partition("=")[0] for setting in given["settings"] or []}
        assert keys <= benchmarks.BENCHMARKS[given["name"]].options.keys(), given

    # The commands in prose count too, except in the notes on earlier releases.
    text = " ".join(page.read_text() for page in PAGES if page.stem != "CHANGELOG")
    assert set(re.findall(r"hpc-fl bench\s+([a-z_]+)", text)) <= bench.BENCHMARKS.keys()
    assert set(re.findall(r"python -m benchmarks\s+([a-z_]+)", text)) <= benchmarks.BENCHMARKS.keys()


@each_page
def test_yaml_blocks_are_configurations(page: Path) -> None:
    for block in blocks(page, "yaml"):
        assert make_config(yaml.safe_load(block)).rounds >= 1


def test_no_table_cell_holds_two_figures():
    two_figures = re.compile(
        r"\d[%*]*( ?[a-zA-Z]{1,3})?(; | / | \()[-+*]*\d[\d.,]*(%|\*| to |;|\)|$| \w{1,3}$)"
    )
    assert all(map(two_figures.search, ["3.37; 2.08 ms", "51.1 / 32.5", "41 (36 to 49)", "0.6 s; 0.1 s"]))
    cells = [(page, cell) for page in PAGES for row in table_rows(page.read_text()) for cell in row]
    assert [(page.name, cell) for page, cell in cells if two_figures.search(cell)] == []


def test_each_figure_of_the_readmes_results_is_on_a_page_that_it_links_to():
    results = re.findall(r"^- .*", section(ROOT / "README.md", "Results"), re.MULTILINE)
    assert len(results) == 4
    assert [figures_without_source(result, ROOT) for result in results] == [[]] * 4
    assert figures_without_source(f"{results[1]} It is 3.14159 times as good.", ROOT) == ["3.14159"]


def test_each_figure_of_the_best_and_worst_cases_is_on_a_page_that_its_row_links_to():
    index = ROOT / "docs" / "benchmarks" / "results.md"
    for row in section_table(index, "Best and worst cases"):
        assert figures_without_source(" | ".join(row), index.parent) == [], row[0]


def test_the_readmes_line_for_each_interface_fits_its_signature():
    names = run_block("import hpc_fl\nfrom hpc_fl.optimizers import DiLoCo, FedAvg", "readme")
    for *_, cell in section_table(ROOT / "README.md", "Choose an interface"):
        (statement,) = ast.parse(cell.strip("`")).body
        if isinstance(statement, ast.Import):
            assert run_block(cell.strip("`"), "readme")["hvd"].DistributedOptimizer
        else:
            call = statement.value
            signature = inspect.signature(eval(ast.unparse(call.func), names))
            signature.bind(*call.args, **{keyword.arg: None for keyword in call.keywords})


def test_the_readmes_script_passes_the_stops_of_the_tour_in_order(tmp_path, monkeypatch):
    page = (ROOT / "docs/development/architecture.md").read_text()
    tour = page.partition("## A tour of the source")[2].partition("\n## ")[0]
    stops = re.findall(r"^\d+\. `([\w.]+)` in \[`(.*?)`\]", tour, re.MULTILINE)
    assert 0 < len(stops) == len(set(re.findall(r"hpc_fl/[\w/]+\.py", tour))) <= 12

    called = {}  # in the order of the first calls

    def note(code, _offset):
        called.setdefault((code.co_qualname, code.co_filename.rpartition("/hpc_fl/")[2]))
        return sys.monitoring.DISABLE

    # Without a cached choice, `auto` would time the loop during the set-up, and might then take vmap.
    script = blocks(ROOT / "README.md", "python")[0].replace('"epochs": 2', '"epochs": 2, "executor": "loop"')
    monkeypatch.chdir(tmp_path)
    tool = sys.monitoring.PROFILER_ID
    sys.monitoring.use_tool_id(tool, "tour")
    try:
        sys.monitoring.register_callback(tool, sys.monitoring.events.PY_START, note)
        sys.monitoring.set_events(tool, sys.monitoring.events.PY_START)
        run_block(script, "__main__")
    finally:
        sys.monitoring.set_events(tool, 0)
        sys.monitoring.free_tool_id(tool)
    assert [call for call in called if call in stops] == stops


def test_the_shown_specification_is_a_whole_one():
    (shown,) = re.findall(
        r"```python\n(.*?)```", (ROOT / "docs/development/architecture.md").read_text(), re.DOTALL
    )
    assert f"\n\n{shown}\n\n" in (ROOT / "hpc_fl/compression/specs.py").read_text()


def test_documented_commands_are_found() -> None:
    found = [words for page in PAGES for words in commands(page)]
    assert {words[0] for words in found} >= {"train", "data", "report", "config", "doctor", "bench"}


def test_the_library_example_learns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    example, _ = blocks(ROOT / "README.md", "python")
    collective = blocks(ROOT / "docs" / "scripts" / "ddp.md", "python")[-1]
    run_block(example, "__main__")
    assert run_block(collective, "collective")["handle"].done()
    accuracy = re.search(r"accuracy (0\.\d+), files in", capsys.readouterr().out)
    assert accuracy is not None
    assert float(accuracy[1]) > 0.8


def test_the_readmes_further_line_selects_four_bits():
    example, compressing_line = blocks(ROOT / "README.md", "python")
    (settings_line,) = (line for line in example.splitlines() if line.startswith("settings = "))
    dense = run_block(settings_line, "readme")["settings"]
    compressed = run_block(f"{settings_line}\n{compressing_line}", "readme")["settings"]
    assert make_config(dense).exchange.codec.name == "identity"
    assert make_config(compressed) == make_config(dense, ["exchange.codec=fourbit"])


def test_the_changelog_begins_with_the_breaks_that_most_users_meet_and_groups_the_others():
    releases = re.split(r"(?m)^## ", (ROOT / "CHANGELOG.md").read_text())
    release = next(text for text in releases if text.startswith(hpc_fl.__version__))
    _introduction, *groups, other_changes = re.split(r"(?m)^### ", release)
    assert groups[0].startswith("What most users will meet\n")
    for group in groups:
        _title, table = group.strip().split("\n\n")
        assert table.startswith("| Change | Why | Upgrade |\n")
        assert all(len(row) == 3 and all(row) for row in table_rows(table))
    assert table_rows(other_changes) == []


def test_the_package_its_metadata_and_the_changelog_state_one_version() -> None:
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    releases = re.findall(r"^## (\d+\.\d+\.\d+)$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert hpc_fl.__version__ == declared == releases[0]
    assert len(releases) == 3


def test_the_users_pages_have_at_most_40000_words():
    generated = ("configuration.md", "compatibility.md", "disclosure.md")
    pages = [page for page in MANUAL if page.parent.name != "development" and page.name not in generated]
    assert sum(len(page.read_text().split()) for page in [ROOT / "README.md", *pages]) <= 40_000


def test_the_readme_has_its_commands_on_the_first_screen():
    first_screen = "\n".join((ROOT / "README.md").read_text().splitlines()[:24])
    for command in ("bash scripts/quickstart.sh", "bash scripts/test.sh", "hpc-fl train", "hpc-fl submit"):
        assert command in first_screen


def test_the_guide_lists_the_keys_that_a_resumed_run_may_change() -> None:
    page = (ROOT / "docs" / "train" / "results.md").read_text()
    sentence = page.partition("A resumed run may change")[2].partition(". ")[0]
    assert sorted(re.findall(r"`([\w.]+)`", sentence)) == sorted(_CHANGEABLE_ON_RESUME)


def test_own_code_runs_by_name_and_from_a_script(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from hpc_fl.engine.session import train

    page = ROOT / "docs" / "train" / "model.md"
    module, script, _buffer, _metrics, _plateau = blocks(page, "python")
    (tmp_path / "mine.py").write_text(module)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    train(make_config({**yaml.safe_load(blocks(page, "yaml")[0]), "telemetry": QUIET, "runs": "by_name"}))
    run_block(script, "__main__")
    assert len(list(tmp_path.glob("by_name/mine-*/metrics.jsonl"))) == 1
    assert len(list(tmp_path.glob("runs/mine-*/metrics.jsonl"))) == 1
    assert "None" not in capsys.readouterr().out.splitlines()[-1]
