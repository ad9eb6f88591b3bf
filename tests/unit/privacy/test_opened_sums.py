"""A secure sum is never opened again with other members, nor with so few sites that it hides none."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from site_runs import flat, recorded_messages, train_sites, write_tables
from support.folders import as_killed_before_first_checkpoint

from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import PrivacyError
from hpc_fl.privacy.opened import RepeatedSumError
from hpc_fl.privacy.opened_log import OpenedLog
from hpc_fl.privacy.secure_sum import SecureSum

pytestmark = pytest.mark.slow

RUN = {
    "rounds": 4,
    "cohort": {"within": 600},
    "checkpoint": {"every": 2},
    "strategy": "scaffold",
    "training": {"balance_classes": True},
}
NOISE = [{"name": "adaptive_clip"}, {"name": "noise", "multiplier": 0.5, "where": "central"}]


@pytest.fixture(autouse=True)
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, torch.Tensor]:
    """The folders and the model of a run of four sites."""
    home = tmp_path_factory.mktemp("opened")
    write_tables(home, "abcde", (60, 70, 80, 90, 50))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CACHE_HOME", str(home / "cache"))
        model = flat(train_sites(home, "abcd", RUN)[0])
    return home, model


@pytest.fixture
def home(finished: tuple[Path, torch.Tensor], tmp_path: Path) -> Path:
    """A copy of that run that has lost its last checkpoint, and has no records outside its folders."""
    shutil.copytree(finished[0], tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("cache"))
    remove_newest_checkpoints(tmp_path)
    return tmp_path


def remove_newest_checkpoints(home: Path) -> None:
    for folder in home.glob("run/*/checkpoints"):
        shutil.rmtree(max(path for path in folder.iterdir() if path.name[-1].isdigit()))
        if not any(folder.glob("round-*")):
            as_killed_before_first_checkpoint(folder.parent)


def remove(home: Path, pattern: str) -> None:
    paths = list(home.glob(pattern))
    assert paths
    for path in paths:
        path.unlink()


def opens_any_update(kinds: set[tuple[str, str | None]]) -> bool:
    return any(name in ("updates", "class counts") for name, _ in kinds)


@pytest.mark.parametrize("sites", ["abc", "abcde"])
def test_rounds_that_are_repeated_with_other_sites_apply_their_kept_results(
    finished: tuple[Path, torch.Tensor], home: Path, sites: str
) -> None:
    with recorded_messages() as (kinds, _):
        results = train_sites(home, sites, RUN, resume=True)
    assert all(torch.equal(flat(result), finished[1]) for result in results)
    assert not opens_any_update(kinds)
    before, after = (read_jsonl(folder / "run/lead/metrics.jsonl") for folder in (finished[0], home))
    for key in ("loss", "accuracy", "train_loss", "weight"):
        assert [record[key] for record in after] == [record[key] for record in before]
    assert "its kept result was applied" in "".join(path.read_text() for path in home.glob("run/lead/*.*l*"))


def test_the_run_continues_with_new_rounds_after_those_that_it_replays(home: Path) -> None:
    flat(train_sites(home, "abc", RUN | {"rounds": 5}, resume=True)[0])
    weights = [record["weight"] for record in read_jsonl(home / "run/lead/metrics.jsonl")]
    assert weights[0] == weights[3] > weights[4] > 0


def test_without_a_kept_result_all_ranks_stop_until_the_site_returns(
    finished: tuple[Path, torch.Tensor], home: Path
) -> None:
    remove(home, "run/*/opened/3-updates-*.sum")
    with recorded_messages() as (kinds, _):
        errors = train_sites(home, "abc", RUN, resume=True)
    assert all(isinstance(error, RepeatedSumError) and error.missing == ("d",) for error in errors)
    assert "round 3 was opened by a, b, c, d" in str(errors[1])
    assert not opens_any_update(kinds)
    assert torch.equal(flat(train_sites(home, "abcd", RUN, resume=True)[0]), finished[1])


def test_the_record_of_one_site_stops_a_repeat_that_the_lead_and_the_others_allow(home: Path) -> None:
    for other in ("lead", "a", "c"):
        shutil.rmtree(home / "run" / other / "opened")
    with recorded_messages() as (kinds, _):
        errors = train_sites(home, "abc", RUN, resume=True)
    assert all(isinstance(error, RepeatedSumError) for error in errors)
    assert not opens_any_update(kinds)


def test_a_backup_from_before_a_round_does_not_repeat_it_with_other_sites(home: Path) -> None:
    shutil.copytree(home / "run", home / "backup")
    model = flat(train_sites(home, "abcd", RUN | {"rounds": 5}, resume=True)[0])
    with recorded_messages() as (kinds, _):
        assert torch.equal(
            flat(train_sites(home, "abc", RUN | {"rounds": 5}, resume=True, run="backup")[0]), model
        )
    assert not opens_any_update(kinds)


def test_preprocessing_is_not_fitted_again_with_other_sites(home: Path) -> None:
    remove(home, "run/*/preparation.json")
    errors = train_sites(home, "abc", RUN, resume=True)
    assert all(isinstance(error, RepeatedSumError) and "preprocessing" in str(error) for error in errors)


def test_each_site_has_the_members_on_disk_before_it_reveals_its_shares(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.rmtree(home / "run")
    last = {}
    reveal = SecureSum._open

    def revealing(self: SecureSum, *arguments: Any) -> Any:
        rank = self._transport.rank
        path = home / "run" / ["lead", *"abcd"][rank] / "opened" / f"members-{rank:04d}.jsonl"
        last.setdefault(rank, json.loads(path.read_text().splitlines()[-1]))
        return reveal(self, *arguments)

    monkeypatch.setattr(SecureSum, "_open", revealing)
    train_sites(home, "abcd", {})
    assert [*last.values()] == [{"round": 1, "sum": "updates", "members": [*"abcd"]}] * 5


@pytest.mark.parametrize(
    "settings",
    [
        {
            "exchange": {"secure": {}, "transforms": NOISE},
            "strategy": {"name": "fedavg", "weighting": "equal"},
        },
        {
            "exchange": {
                "secure": {"elements": "norms"},
                "codec": "randomk",
                "error_feedback": {"enabled": True},
            },
            "model": "mlp",
            "training": {"personal": ["1.bias"]},
            "student": {"model": "logistic", "steps": 2},
        },
    ],
    ids=["central noise", "norms, personal layers and a student"],
)
def test_no_other_sum_of_a_repeated_round_is_opened(tmp_path: Path, settings: dict[str, Any]) -> None:
    write_tables(tmp_path)
    settings = settings | {"rounds": 2, "cohort": {"within": 600}, "accept": ["noise_without_guarantee"]}
    model = flat(train_sites(tmp_path, "abcd", settings)[0])
    remove_newest_checkpoints(tmp_path)
    with recorded_messages() as (kinds, _):
        assert torch.equal(flat(train_sites(tmp_path, "abc", settings, resume=True)[0]), model)
    assert not {name for name, _ in kinds} & {
        "updates",
        "local state",
        "student gradients",
        "clipping counts",
    }


def test_a_round_of_three_parties_at_two_sites_is_not_opened(tmp_path: Path) -> None:
    write_tables(tmp_path)
    settings = {"cohort": {"name": "fixed", "rounds": [[0, 1, 2]]}}
    with recorded_messages() as (kinds, _):
        train_sites(tmp_path, ["ab", "c", "d"], settings)
    assert not opens_any_update(kinds)
    assert read_jsonl(tmp_path / "run/lead/metrics.jsonl")[0]["counted"] == []


def test_the_log_drops_a_torn_line_and_rejects_a_damaged_one(tmp_path: Path) -> None:
    OpenedLog(tmp_path, 1, b"one").record((1, "updates"), ["a"])
    path = tmp_path / "opened" / "members-0001.jsonl"
    path.write_bytes(path.read_bytes() + b'{"round": 2, "su')
    OpenedLog(tmp_path, 1, b"two").record((2, "updates"), ["b"])
    log = OpenedLog(tmp_path, 2, b"three")
    assert [log.members((round_, "updates")) for round_ in (1, 2, 3)] == [["a"], ["b"], None]
    path.write_bytes(b"x" + path.read_bytes())
    with pytest.raises(PrivacyError, match="is damaged"):
        OpenedLog(tmp_path, 1, b"four")


def test_damaged_and_old_results_are_not_replayed(tmp_path: Path) -> None:
    log = OpenedLog(tmp_path, 0, b"run")
    for round_ in range(4):
        log.record((round_, "updates"), ["a"])
        log.keep((round_, "updates"), 0, {"sum": torch.ones(3).numpy()})
    damaged = tmp_path / "opened" / "3-updates-0.sum"
    damaged.write_bytes(damaged.read_bytes()[:-1] + b"\0")
    log.prune(2)
    assert [bool(log.result((round_, "updates"))) for round_ in range(4)] == [True, False, True, False]


@pytest.mark.parametrize(
    ("strategy", "name"), [("scaffold", "variate"), ("feddyn", "way")], ids=["scaffold", "feddyn"]
)
def test_the_server_state_is_the_mean_of_the_parties_states_after_a_replay_and_a_return(
    tmp_path: Path, strategy: str, name: str
) -> None:
    write_tables(tmp_path, rows=[60] * 4)
    settings = {"cohort": {"within": 600}, "strategy": strategy, "evaluate": {"every": 9}}
    flat(train_sites(tmp_path, "abcd", settings | {"rounds": 2})[0])
    remove_newest_checkpoints(tmp_path)
    flat(train_sites(tmp_path, "abc", settings | {"rounds": 2}, resume=True)[0])
    flat(train_sites(tmp_path, "abcd", settings | {"rounds": 4}, resume=True)[0])

    def states(pattern: str) -> torch.Tensor:
        files = [load_file(path) for path in tmp_path.glob(pattern)]
        return torch.stack([one for file in files for key, one in file.items() if key.endswith(name)])

    (server,), parties = states("run/lead/*/*4/server.*"), states("run/?/*/*4/parties-*")
    assert len(parties) == 4
    assert server.any()
    torch.testing.assert_close(server, parties.mean(0))


def test_pruning_lists_no_folder_and_keeps_the_newest_results_within_the_limit(tmp_path, monkeypatch):
    def keep(log: OpenedLog, *rounds: int) -> None:
        for round_ in rounds:
            log.keep((round_, "updates"), 0, {"sum": torch.ones(3).numpy()})

    def stored() -> list[int]:
        return [round_ for round_ in range(7) if (tmp_path / "opened" / f"{round_}-updates-0.sum").exists()]

    (tmp_path / "opened").mkdir()
    keep(OpenedLog(tmp_path, 0, b"run"), 0, 1, 2)
    resumed = OpenedLog(tmp_path, 0, b"run")
    size = (tmp_path / "opened" / "0-updates-0.sum").stat().st_size
    monkeypatch.setattr("hpc_fl.privacy.opened_log._MAX_RESULT_BYTES", 3 * size)
    monkeypatch.setattr(Path, "glob", None)
    keep(resumed, 2, 3)
    resumed.prune(2)
    assert stored() == [0, 2, 3]
    (tmp_path / "opened" / "2-updates-0.sum").unlink()  # as another rank in the folder does
    keep(resumed, 6, 6, 4, 5)
    resumed.prune(0)
    assert stored() == [0, 4, 5, 6]
