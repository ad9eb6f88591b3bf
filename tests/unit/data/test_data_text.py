"""Text data for language models: every token is a target once, and sites must agree on the tokenizer."""

import re
import sys
import tomllib
from math import log
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from laws import batch_runs
from laws.training_laws import config, params_of, run
from packaging.requirements import Requirement
from rich.console import Console

from hpc_fl.comm.threads.transport import run_ranks, solo
from hpc_fl.comm.transport import Transport
from hpc_fl.data import text
from hpc_fl.data.builtin.text import TextSource
from hpc_fl.data.source import Source, repeatable
from hpc_fl.engine.parties import stores
from hpc_fl.engine.report.comparison import table
from hpc_fl.engine.report.folder import read_run
from hpc_fl.engine.report.groups import read_groups
from hpc_fl.engine.session import Session
from hpc_fl.errors import ConfigError, DataError
from hpc_fl.training import executor

MODEL = {"name": "transformer", "width": 8, "depth": 1, "heads": 1}


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache" / "hpc_fl" / "text"


def write(folder: Path, **texts: str | bytes) -> str:
    """A pattern for files with these texts."""
    folder.mkdir(exist_ok=True)
    for name, said in texts.items():
        (folder / f"{name}.txt").write_bytes(said if isinstance(said, bytes) else said.encode())
    return str(folder / "*.txt")


def learned(source: Source) -> dict[int, bytes]:
    """What the targets of each document say that count, one after the other."""
    assert source.groups is not None
    x, y = source.rows(np.arange(len(source)))
    assert x.dtype == y.dtype == np.int64
    counts = y >= 0
    np.testing.assert_array_equal(x[:, 1:][counts[:, 1:]], y[:, :-1][counts[:, 1:]])
    of = np.broadcast_to(source.groups[:, None], y.shape)
    return {group: bytes(y[counts & (of == group)].tolist()) for group in set(source.groups.tolist())}


def test_every_byte_but_a_documents_first_is_learned_once(tmp_path: Path) -> None:
    texts = {name: name * size for name, size in zip("abcdef", (1, 2, 8, 9, 10, 33), strict=True)}
    train = write(tmp_path / "own", **texts)
    test = write(tmp_path / "other", z="zz")
    data = text(train, test=test, length=8)
    assert learned(data.train) == {n: t[1:].encode() for n, t in enumerate(texts.values()) if len(t) > 1}
    assert learned(data.test) == {6: b"z"}
    assert data.classes == 256
    assert any("a.txt: too short" in note for note in data.notes)
    assert any("3 of 7 documents are shorter than data.length" in note for note in data.notes)


def test_samples_overlap_by_what_the_stride_leaves(tmp_path: Path) -> None:
    train = write(tmp_path / "own", a="abcdefghijklmnop")
    test = write(tmp_path / "other", z="zz")
    x, y = text(train, test=test, length=8, stride=4).train.rows(np.arange(3))
    assert [bytes(row.tolist()) for row in x] == [b"abcdefgh", b"efghijkl", b"ijklmnop"]
    assert y[2].tolist() == [*b"jklmnop", -100]


def test_documents_are_held_out_whole_and_always_the_same() -> None:
    documents = [
        [set(part.groups.tolist()) for part in (data.train, data.test) if part.groups is not None]
        for data in (text(), text(length=64), text(grows=True))
    ]
    assert documents[0] == documents[1]
    for own, held_out in documents:
        assert held_out
        assert not own & held_out
    data = text()
    assert 0.05 < len(data.test) / (len(data.train) + len(data.test)) < 0.15


def test_files_are_read_as_people_save_them(tmp_path: Path, cache: Path) -> None:
    plain = write(tmp_path / "plain", a="Käse und Öl\n" * 9, b="Brot\n" * 9)
    other = write(
        tmp_path / "other",
        a=("Käse und Öl\r\n" * 9).encode("latin-1"),
        b=("Brot\n" * 9).encode("utf-8-sig"),
        c=b"",
    )
    same = text(plain, holdout=0.3)
    odd = text(other, holdout=0.3, encoding="latin-1")
    assert sorted(learned(odd.train).values()) == sorted(learned(same.train).values())
    assert sorted(learned(odd.test).values()) == sorted(learned(same.test).values())
    assert any("c.txt: too short" in note for note in odd.notes)
    kept = {path: path.stat().st_mtime_ns for path in cache.iterdir()}
    text(plain, length=3)
    assert {path: path.stat().st_mtime_ns for path in cache.iterdir()} == kept  # encoded once


def test_texts_load_without_a_writable_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kept = learned(text().test)
    (tmp_path / "file").touch()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    assert learned(text().test) == kept


@pytest.mark.parametrize(
    ("texts", "problem"),
    [
        ({"a": "one file"}, "a.txt: no document .* give more files, or others in data.test"),
        ({"a": "", "b": ""}, "no document with text"),
        ({"a": b"\x89PNG\r\n\x1a\n" + bytes(range(256)) * 9, "b": "text"}, "a.txt: line 1 is not UTF-8 text"),
        ({"a": b"\x1f\x8b\x08" + bytes(99), "b": "text"}, "a.txt is packed"),
    ],
)
def test_unusable_files_are_named_in_the_error(
    texts: dict[str, str | bytes], problem: str, tmp_path: Path
) -> None:
    with pytest.raises(DataError, match=problem):
        text(write(tmp_path / "own", **texts))


@pytest.mark.parametrize(
    ("section", "problem"),
    [
        ({"test": "x"}, "need train files"),
        ({"train": "x", "test": "y", "holdout": 0.1}, "exclude holdout"),
        ({"length": 8, "stride": 9}, "expected at most 8"),
    ],
)
def test_keys_that_exclude_each_other_are_refused(section: dict[str, Any], problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        config(data={"name": "text", **section})


def tokenizer(folder: Path, *words: str) -> str:
    """A folder with one of Hugging Face that knows these words."""
    tokenizers = pytest.importorskip("tokenizers")
    known = {word: number for number, word in enumerate(("?", *words))}
    made = tokenizers.Tokenizer(tokenizers.models.WordLevel(known, unk_token="?"))
    made.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    made.enable_truncation(2)
    folder.mkdir()
    made.save(str(folder / "tokenizer.json"))
    return str(folder)


def test_a_hugging_face_tokenizer_encodes_the_documents(tmp_path: Path) -> None:
    texts = write(tmp_path / "own", a="to be or not to be", b="to be")
    data = text(texts, tokenizer=tokenizer(tmp_path / "words", "to", "be", "or"), length=8, holdout=0.3)
    assert data.classes == 4
    assert data.train.rows(np.array([0]))[1][0, :5].tolist() == [2, 3, 0, 1, 2]
    with pytest.raises(DataError, match=r"data.tokenizer: .*own cannot be loaded .*tokenizer.json"):
        text(tokenizer=str(tmp_path / "own"))


def test_tokenizers_1_is_outside_the_extra_and_is_refused_with_the_remedy(monkeypatch):
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    (requirement,) = map(Requirement, project["optional-dependencies"]["text"])
    assert "1.0.1" not in requirement.specifier
    monkeypatch.setattr("tokenizers.__version__", "1.0.1")
    with pytest.raises(DataError, match="pip install 'tokenizers<1'"):
        text(tokenizer="gpt2")


def test_without_the_package_the_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "tokenizers", None)
    with pytest.raises(DataError, match=r"pip install 'hpc_fl\[text\]'"):
        text(tokenizer="gpt2")


def train(folder: Path, *sites: dict[str, Any], local: bool = True, **changes: Any) -> Session:
    """A run in which every rank has its own section ``data``."""

    def one(transport: Transport) -> Session:
        data = {"name": "text", "local": local, "length": 16, **sites[transport.rank]}
        own = config(data=data, model=MODEL, rounds=1, **changes)
        session = Session(own, transport, run_dir=folder)
        session.run()
        return session

    return run_ranks(len(sites), one)[0]


def test_each_site_learns_from_its_own_corpus(tmp_path: Path) -> None:
    one, other = (write(tmp_path / name, a=f"{name} " * 99, b=f"{name} " * 30) for name in ("mayo", "hug"))
    session = train(tmp_path / "run", {"train": one, "site": "mayo"}, {"train": other, "site": "hug"})
    assert session.parties.store.names == ("hug", "mayo")
    (record,) = read_run(tmp_path / "run").records
    assert record["bits_per_byte"] == pytest.approx(record["loss"] / log(2))
    words = tokenizer(tmp_path / "words", *"abc")
    with pytest.raises(DataError, match=r"vocabulary: bytes at hug, 4 tokens \(\w+\) at mayo"):
        train(
            tmp_path / "no",
            {"train": one, "site": "mayo", "tokenizer": words},
            {"train": other, "site": "hug"},
        )


def test_the_loss_is_also_reported_in_bits_per_byte(tmp_path: Path) -> None:
    own = write(tmp_path / "own", a="to be or not " * 9)
    other = write(tmp_path / "other", b="to be or not")
    words = tokenizer(tmp_path / "words", "to", "be", "or")
    section = {"train": own, "test": other, "tokenizer": words}
    train(tmp_path / "run", section, parties=1, partition="shuffle", local=False)
    (record,) = read_run(tmp_path / "run").records
    assert record["bits_per_byte"] == pytest.approx(record["loss"] / log(2) * 4 / len("to be or not"))
    console = Console(width=200, record=True)
    console.print(table(read_groups([tmp_path / "run"]), None, console))
    assert f"{record['bits_per_byte']:.4f}" in console.export_text()


def test_parties_count_by_their_tokens_that_have_a_label(tmp_path: Path) -> None:
    own = write(tmp_path / "own", a="a" * 99, b="b" * 7)
    other = write(tmp_path / "other", c="abc")
    changes: dict[str, Any] = {"parties": 2, "partition": "natural", "local": False}
    found = {}
    for weighting in ("samples", "tokens", "equal"):
        strategy = {"name": "fedavg", "weighting": weighting}
        session = train(tmp_path / weighting, {"train": own, "test": other}, strategy=strategy, **changes)
        found[weighting] = read_run(tmp_path / weighting).history.first["weight"], params_of(session)
    assert found["tokens"][0] == pytest.approx(98 + 6)
    assert found["equal"][0] == 2
    torch.testing.assert_close(found["tokens"][1], found["samples"][1])
    assert not torch.allclose(found["tokens"][1], found["equal"][1])
    with pytest.raises(ConfigError, match=r"strategy.weighting: got 'tokens', which synthetic does not have"):
        run(solo(), tmp_path / "none", strategy={"name": "fedavg", "weighting": "tokens"})


@pytest.mark.parametrize("ranks", [1, 2])
def test_overlapping_windows_are_cut_on_demand_with_the_same_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ranks: int
) -> None:
    words = np.random.default_rng(0).integers(97, 105, 400, np.uint8).tobytes()
    pattern = write(tmp_path / "train", a=words[:250], b=words[250:370], short=words[:5])
    dataset = text(pattern, test=write(tmp_path / "test", t=words[370:]), length=8, stride=1)
    sizes = []
    rows = TextSource.rows

    @repeatable
    def counted(source: TextSource, indices: np.ndarray) -> Any:
        sizes.append(len(indices))
        return rows(source, indices)

    def trained(name: str) -> Any:
        sizes.clear()
        options = {"model": MODEL, "training": {"steps": 3, "batch_size": 16}}
        return batch_runs.train(tmp_path / name, None, lambda _: dataset, ranks=ranks, **options)

    monkeypatch.setattr(TextSource, "rows", counted)
    expanded = trained("expanded")
    assert max(sizes) > 100
    monkeypatch.setattr(stores, "_OVERLAP_BYTES", 1000)
    monkeypatch.setattr(executor, "_COUNTED_BYTES", 2000)
    found = trained("on demand")
    assert max(sizes) <= 16
    assert torch.equal(batch_runs.weights(found), batch_runs.weights(expanded))
    assert (found.loss, found.accuracy) == (expanded.loss, expanded.accuracy)


def test_a_site_whose_file_is_held_out_is_named_with_advice_that_works(tmp_path: Path) -> None:
    sites = write(tmp_path / "sites", bern="b" * 40, oslo="o" * 20, rome="r" * 40)

    def notes(parties: int, partition: str = "natural", **more: str) -> list[str]:
        data = {"name": "text", "train": sites, "length": 8, **more}
        settings = config(parties=parties, partition=partition, data=data, model=MODEL)
        session = Session(settings, solo(), run_dir=tmp_path / f"{partition}{parties}")
        return [note for note in session.parties.notes if "warning" in note]

    advice = r"oslo\.txt.* data\.test, and set parties=3"
    with pytest.raises(DataError, match=advice):
        notes(3)
    (warning,) = notes(2)
    assert re.search(advice, warning)
    assert not notes(3, test=write(tmp_path / "test", all="t" * 20))
    assert not any("holds out" in note for note in notes(2, "shuffle"))
