"""The integrations replace and delete only their own files in a framework's checkpoint."""

import numpy as np
import pytest
import torch
from torch import distributed as dist

from hpc_fl.errors import CheckpointError
from hpc_fl.integrations.folder import load_folder, save_folder
from hpc_fl.integrations.model import CompressedModel, Options
from hpc_fl.integrations.parties import remove_states
from hpc_fl.integrations.rank_files import peek, save_state

STATE = {"step": 1, "outer": {}, "buffers": {}}
USERS_FILES = {
    "text": lambda file: file.write_text("notes"),
    "model": lambda file: torch.save({"w": 1}, file),
}


@pytest.fixture
def models(tmp_path_factory, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    store = dist.FileStore(str(tmp_path_factory.mktemp("group") / "store"), 1)
    dist.init_process_group("gloo", store=store, rank=0, world_size=1)
    wrapper = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    model = CompressedModel.of(wrapper, [], Options("onebit", None, None, None, "auto", None))
    yield [model]
    model.close()
    dist.destroy_process_group()


@pytest.mark.parametrize("kind", USERS_FILES)
@pytest.mark.parametrize("name", ["compression_0.pt", "compression_bytes.json"])
def test_a_users_file_in_the_way_of_the_residuals_is_refused(models, tmp_path, name, kind):
    USERS_FILES[kind](tmp_path / name)
    before = (tmp_path / name).read_bytes()
    with pytest.raises(CheckpointError, match=f"would replace .*{name}"):
        save_folder(tmp_path, models, [1, 2])
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [before]


def test_only_a_larger_jobs_residuals_are_deleted(models, tmp_path):
    save_folder(tmp_path, models, [1, 2])
    (tmp_path / "compression_1.pt").write_bytes((tmp_path / "compression_0.pt").read_bytes())
    users = ["compression_2024.pt", "compression_trial_3.pt"]
    for name in users:
        USERS_FILES["model"](tmp_path / name)
    save_folder(tmp_path, models, [3, 4])
    assert {file.name for file in tmp_path.glob("*.pt")} == {"compression_0.pt", *users}
    assert load_folder(tmp_path, models) == [3, 4]


@pytest.mark.parametrize("length", [0, 2, 200])
def test_a_state_that_a_kill_has_cut_short_is_replaced(tmp_path, length):
    file = tmp_path / "rank_0.pt"
    torch.save(STATE, file)
    file.write_bytes(file.read_bytes()[:length])
    save_state(STATE, file, STATE.keys())
    assert torch.load(file) == STATE


def test_a_state_with_numpy_numbers_is_replaced_and_removed(tmp_path):
    folder = tmp_path / "last.ckpt.parties"
    folder.mkdir()
    for step in (1, 2):
        state = STATE | {"step": step, "own": [{"lr": np.cos(step)}]}
        save_state(state, folder / "rank_0.pt", STATE.keys())
    assert torch.load(folder / "rank_0.pt", weights_only=False) == state
    remove_states(folder)
    assert not folder.exists()


@pytest.mark.parametrize("users", [[], ["notes.txt", "rank_1.pt"]])
def test_a_removed_checkpoint_takes_only_the_parties_states_with_it(tmp_path, users):
    folder = tmp_path / "best.ckpt.parties"
    folder.mkdir()
    torch.save(STATE, folder / "rank_0.pt")
    for name in users:
        USERS_FILES["model"](folder / name)
    remove_states(folder)
    assert sorted(file.name for file in folder.glob("*")) == users
    assert folder.exists() == bool(users)


def test_a_failed_save_leaves_the_earlier_state(tmp_path):
    save_state({"step": 1}, file := tmp_path / "compression_0.pt", {"step"})
    with pytest.raises(TypeError, match="pickle"):
        save_state({"step": (number for number in ())}, file, {"step"})
    assert peek(file) == {"step": 1}
    assert [*tmp_path.iterdir()] == [file]
