"""Every reader takes UTF-8. Any other file is an error that names its line, unless data.encoding is set."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

import hpc_fl
from hpc_fl import data, tables
from hpc_fl.checkpoint.migrations import migrate_config
from hpc_fl.cli import app
from hpc_fl.comm.launch.hosts import read_hostfile
from hpc_fl.config.load import read_yaml
from hpc_fl.data.text_files import read_text
from hpc_fl.engine.assemble.scheduler import read_trace
from hpc_fl.engine.rundir import RunDir
from hpc_fl.errors import ConfigError, DataError, HpcFlError
from hpc_fl.gossip.topology import from_file
from hpc_fl.sites.export.apply import score
from hpc_fl.tables import Preprocessor

TOWNS = ("Brno", "Přerov", "Třebíč")
TABLE = "dose,town,died\r\n" + "".join(f"{n % 7}.5,{TOWNS[n % 3]},{n % 2}\r\n" for n in range(60))
OTHER_ENCODINGS = ["cp1250", "utf-16", "utf-16-le", "utf-16-be", "utf-32"]
SETTINGS = (
    "model=logistic",
    "rounds=2",
    "training.executor=loop",
    "telemetry={progress: false, report: false}",
)


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def train(table: Path, run: Path, *settings: str, resume: bool = False):
    files = f"data={{name: files, train: '{table}', target: died}}"
    hpc_fl.train(hpc_fl.load_config(None, [*SETTINGS, files, *settings]), run_dir=run, resume=resume)


def read_leaf(path: Path):
    for split in ("train", "test"):
        (path.parent / split).mkdir(exist_ok=True)
        (path.parent / split / path.name).write_bytes(path.read_bytes())
    return data.leaf(path.parent).group_names


LEAF = json.dumps({"users": ["é"], "user_data": {"é": {"x": [[1], [2]], "y": [0, 1]}}}, ensure_ascii=False)
READERS = {
    "run.yaml": ("rounds: 3\r\nname: é\r\n", read_yaml),
    "hosts": ("h1 slots=2\r\n# é\r\n", read_hostfile),
    "graph.edges": ("a b\r\nb é\r\n", lambda path: from_file(path).namings),
    "graph.net": ("*Vertices 2\r\n1 é\r\n2 b\r\n*Edges\r\n1 2\r\n", lambda path: from_file(path).namings),
    "trace.txt": ("1 2\r\n3\N{NO-BREAK SPACE}4\r\n", read_trace),
    "leaf.json": (f"\r\n{LEAF}", read_leaf),
    "corpus.txt": ("a\r\né" * 50, lambda path: data.text(str(path), length=4).train.text_bytes),
    "table.csv": ("a,y\r\n1 €,0\r\n2 €,1\r\n", lambda path: tables.files(str(path), holdout=0).notes),
}


@pytest.mark.parametrize("name", READERS)
def test_a_reader_takes_utf8_and_names_the_line_of_anything_else(name, tmp_path):
    text, read = READERS[name]

    def read_as(encoding):
        (path := tmp_path / encoding / name).parent.mkdir()
        path.write_bytes(text.encode(encoding))
        return read(path)

    assert read_as("utf-8-sig") == read_as("utf-8")
    for encoding, line in {"cp1252": 2, "utf-16": 1}.items():
        with pytest.raises(
            HpcFlError, match=f"{name}.* line {line} is not UTF-8 text; save the file as UTF-8"
        ):
            read_as(encoding)


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le"])
@pytest.mark.parametrize("text", ["a,y", "возраст\n1\n"])
@pytest.mark.parametrize("named", [None, "cp1251"])
def test_wide_text_that_is_valid_in_another_encoding_is_an_error(text, encoding, named, tmp_path):
    (path := tmp_path / "a.csv").write_bytes(text.encode(encoding))
    for read in (tables.files, data.text):
        with pytest.raises(DataError, match=r"line 1 has zero bytes.*data\.encoding"):
            read(str(path), encoding=named)


def test_a_stray_zero_is_text(tmp_path):
    (path := tmp_path / "a.txt").write_text(text := "From a PDF: \0rst\nand \0nal\n")
    assert read_text(path) == text


def test_the_line_is_named_far_into_a_table(tmp_path):
    (path := tmp_path / "a.csv").write_bytes(b"a,y\n" + b"1,0\n" * 600_000 + b"\xf8,1\n")
    with pytest.raises(DataError, match=r"line 600002 is not UTF-8.*data\.encoding"):
        tables.files(str(path))


@pytest.mark.parametrize("encoding", OTHER_ENCODINGS)
@pytest.mark.parametrize("written", ["as named", "utf-8", "utf-8-sig"])
def test_the_named_encoding_is_for_the_files_that_are_not_utf8(encoding, written, tmp_path):
    (path := tmp_path / "a.csv").write_bytes(TABLE.encode(encoding if written == "as named" else written))
    assert read_text(path, encoding) == TABLE.replace("\r", "")


def test_a_file_that_lacks_the_named_encoding_is_an_error(tmp_path):
    (path := tmp_path / "a.csv").write_bytes("Přerov".encode("cp1250"))
    with pytest.raises(DataError, match="line 1 is not utf-16 text"):
        read_text(path, "utf-16")


@pytest.mark.parametrize("name", ["ansi1", "hex"])
def test_an_unknown_encoding_is_an_error(name, tmp_path):
    with pytest.raises(ConfigError, match=rf"data\.encoding: got '{name}', expected"):
        hpc_fl.make_config({"data": {"name": "text", "encoding": name}})
    (path := tmp_path / "a.csv").write_bytes(TABLE.encode("cp1250"))
    with pytest.raises(DataError, match=f"got '{name}', expected"):
        tables.files(str(path), encoding=name)


@pytest.mark.parametrize(
    "settings",
    [
        ["data.exclude=dose"],
        ["data.ranges={dose: [0, 9]}", f"data.categories={{town: {[*TOWNS]}, died: [0, 1]}}"],
    ],
    ids=["fitted", "declared"],
)
def test_a_czech_table_keeps_its_categories(settings, tmp_path):
    (table := tmp_path / "a.csv").write_bytes(TABLE.encode("cp1250"))
    train(table, tmp_path / "run", "data.encoding=cp1250", *settings)
    preprocessor = Preprocessor.loads(RunDir(tmp_path / "run").recipe.read_text())
    assert sorted(preprocessor.features[-1].words) == [*TOWNS]


def test_apply_takes_the_encoding_of_the_run_or_its_own(tmp_path):
    (table := tmp_path / "a.csv").write_bytes(TABLE.encode("cp1250"))
    train(table, run := tmp_path / "run", "data.encoding=cp1250")
    scores = set()
    for encoding, options in {"utf-8": [], "cp1250": [], "utf-16": ["--encoding", "utf-16"]}.items():
        table.write_bytes(TABLE.encode(encoding))
        output = tmp_path / f"{encoding}.csv"
        result = CliRunner().invoke(app, ["apply", str(run), str(table), "-o", str(output), *options])
        assert result.exit_code == 0, result.output
        scores.add(output.read_text())
    assert len(scores) == 1


@pytest.mark.parametrize("name", ["files", "text"])
def test_a_stored_configuration_gains_the_key(name):
    since_then = {"party": None} if name == "files" else {}
    migrated = migrate_config({"data": {"name": name}}, since=14)
    assert migrated["data"] == {"name": name, "encoding": None, **since_then}


def test_a_resumed_run_may_name_the_encoding(tmp_path):
    (table := tmp_path / "a.csv").write_bytes(TABLE.encode())
    train(table, whole := tmp_path / "whole", "rounds=4")
    train(table, run := tmp_path / "run")
    table.write_bytes(TABLE.encode("cp1250"))
    with pytest.raises(DataError, match=r"data\.encoding"):
        train(table, run, "rounds=4", resume=True)
    train(table, run, "rounds=4", "data.encoding=cp1250", resume=True)
    assert RunDir(run).kept_config().data.encoding == "cp1250"
    assert (score(RunDir(run), table).values == score(RunDir(whole), table, encoding="cp1250").values).all()


@pytest.mark.parametrize(("saved_as", "named"), [("cp1250", "cp1250"), ("utf-8", "null")])
def test_a_resume_refuses_categories_that_it_has_learned_in_another_encoding(saved_as, named, tmp_path):
    (table := tmp_path / "a.csv").write_bytes(TABLE.encode("cp1250"))
    train(table, run := tmp_path / "run", "data.encoding=cp1252")
    table.write_bytes(TABLE.encode(saved_as))
    with pytest.raises(DataError, match=r"has learned as .* data\.encoding=cp1252"):
        train(table, run, "rounds=4", f"data.encoding={named}", resume=True)
    table.write_bytes(TABLE.encode("cp1250"))
    train(table, run, "rounds=4", resume=True)
