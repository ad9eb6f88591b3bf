"""The set-up of a run sends no identifier, note, label list or hash of rows, and keeps its checks."""

import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from visit_tables import recorded, sessions, visits, write

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.data.fingerprint import digest
from hpc_fl.errors import DataError
from hpc_fl.sites.data.site_checks import AnySite
from hpc_fl.tables import files

equality = pytest.importorskip("hpc_fl.privacy.equality")
SECURE: dict[str, Any] = {"exchange": {"secure": {}}}


def stored(folder: Path) -> bytes:
    return b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())


def numbers(path: Path, seed: int, labels: Any) -> str:
    return write(path, crp=np.random.default_rng(seed).normal(size=60).round(3), died=np.resize(labels, 60))


@pytest.mark.parametrize(
    "data",
    [{"exclude": ["patient"]}, {"subject": "patient"}, {"features": ["*"], "categorical": ["patient"]}],
)
def test_identifiers_constants_of_a_person_and_notes_stay_at_their_site(tmp_path: Path, data: Any) -> None:
    (tmp_path / "CANARY").mkdir()
    tables: list[str | None] = [None]
    for site in range(3):
        columns = visits(12, site, each=8)
        columns["crp"] = ["see-CANARY", *columns["crp"][1:]] if site == 0 else columns["crp"]
        columns["state"] = ["CANARY"] * 32 + ["common"] * 64
        tables.append(write(tmp_path / "CANARY" / f"s{site}.csv", **columns))
    with recorded() as sent:
        lead, first, *_ = sessions(tmp_path, tables, data)
    assert not re.search(rb"CANARY|MRN-", b"".join(sent.values()) + stored(tmp_path / "rank0"))
    assert "state is common" in lead.parties.recipe.columns
    assert any("see-CANARY" in note for note in first.parties.notes)
    assert b"see-CANARY" in stored(tmp_path / "rank1")
    assert b"see-CANARY" not in stored(tmp_path / "rank2")


def test_a_target_that_identifies_people_is_refused_before_it_is_sent(tmp_path: Path) -> None:
    tables = [write(tmp_path / f"s{site}.csv", **visits(12, site, each=8)) for site in range(2)]
    with recorded() as sent, pytest.raises(DataError, match="seem to identify people"):
        sessions(tmp_path, tables, {"target": "patient"})
    assert b"MRN-" not in b"".join(sent.values())


def test_a_vertical_run_sends_no_category_id_or_path_even_on_resume(tmp_path: Path) -> None:
    rng = np.random.default_rng(0)
    ids = [f"CANARY{row}" for row in range(60)]
    died = ["", "", *rng.integers(2, size=58)]
    ward = write(tmp_path / "ward.csv", id=ids, crp=rng.normal(size=60), died=died)
    lab = write(
        tmp_path / "lab.csv", id=ids, finding=[f"CANARY-{n}" if n < 3 else "ab"[n % 2] for n in range(60)]
    )
    folder = tmp_path / "run"
    for rounds in (1, 2):
        with recorded() as sent:
            found = sessions(
                folder,
                [None, ward, lab],
                {"id": "id"},
                partition="vertical",
                rounds=rounds,
                resume=rounds > 1,
            )
        assert b"CANARY" not in b"".join(sent.values()) + stored(folder / "rank0")
        assert b"scores.csv" not in sent[1]
    assert any("CANARY-0" in note for note in found[2].parties.notes)
    assert any(note.startswith("warning: lab: see the warnings") for note in found[0].parties.notes)
    assert (folder / "rank1" / "scores.csv").exists()


def test_metadata_show_neither_who_has_a_rare_class_nor_a_hash_of_rows(tmp_path: Path) -> None:
    metadata = []
    for rare in (0, 1):
        labels = [[0, 1] * 29 + [0, 2 if site == rare else 1] for site in range(3)]
        tables = [numbers(tmp_path / f"s{site}.csv", site, labels[site]) for site in range(3)]
        with recorded() as sent:
            found = sessions(tmp_path / str(rare), tables, {}, **SECURE)
        assert found[2].parties.dataset.classes == 3
        text = sent[0].decode("latin-1")
        metadata.append(json.JSONDecoder().raw_decode(text, text.index('{"parties": [{"name": "s0"'))[0])
        assert digest(files(tables[0], target="died").parties["s0"].train) not in text
    assert metadata[0] == metadata[1]


def test_sites_that_number_their_classes_differently_are_warned_under_masks(tmp_path: Path) -> None:
    tables = [numbers(tmp_path / f"s{site}.csv", site, [site // 2, site // 2 + 1]) for site in range(3)]
    notes = ["\n".join(one.parties.notes) for one in sessions(tmp_path, tables, {}, **SECURE)]
    assert "the classes are 0 to 1 at s0, and 1 to 2 at another site" in notes[0]
    assert "the classes are 0 to 1 at another site, and 1 to 2 at s2" in notes[2]


def test_equal_tables_and_unequal_test_sets_are_still_refused(tmp_path: Path) -> None:
    tables = [numbers(tmp_path / f"s{site}.csv", seed, [0, 1]) for site, seed in enumerate((0, 1, 0))]
    with pytest.raises(DataError, match="s0 and s2 are the same data"):
        sessions(tmp_path / "equal", tables, {})
    tests = [numbers(tmp_path / f"t{site}.csv", 7 + site, [0, 1]) for site in range(2)]
    sessions(tmp_path / "shared", tables[:2], {"test": tests[0]})
    with pytest.raises(DataError, match="held-out set for all is not the same on all ranks"):
        sessions(tmp_path / "unequal", tables[:2], {}, each=[{"test": test} for test in tests])


def test_files_with_one_stem_are_named_without_their_common_folder(tmp_path: Path) -> None:
    for seed, year in enumerate(("2025", "2026")):
        (tmp_path / year).mkdir()
        numbers(tmp_path / year / "a.csv", seed, [0, 1])
    assert [*files(str(tmp_path / "*" / "a.csv"), target="died").parties] == ["2025/a.csv", "2026/a.csv"]


def test_the_equality_test_finds_equal_values_and_sends_new_bytes_each_time() -> None:
    values = [[b"a", b"b", b"a"], [], [b"c", b"b"], [b"c"]]
    points = []
    for _ in range(2):
        with recorded() as sent:
            found = run_ranks(4, lambda transport: equality.first_equal(transport, values[transport.rank]))
        assert found == [[[(0, 0), (0, 1), (0, 0)], [], [(2, 0), (0, 1)], [(2, 0)]]] * 4
        points.append(set(re.findall(rb"[0-9a-f]{64}", bytes(sent[0]))))
    assert points[0]
    assert not points[0] & points[1]


@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("counts", [(0,), (0, 0), (2, 3, 0), (255, 256, 257, 1), (50_257, 65_536)])
def test_the_pooled_number_of_classes_is_the_largest(counts: tuple[int, ...], secure: bool) -> None:
    found = run_ranks(len(counts), lambda t: AnySite(t, secure=secure).maximum(counts[t.rank]))
    assert set(found) == {max(counts)}
