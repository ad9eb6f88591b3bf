"""LEAF's files, their cache, and runs that take their parties from them."""

import math
from concurrent.futures import ThreadPoolExecutor
from socket import gethostname
from unittest import mock

import numpy as np
import pytest
import torch

import hpc_fl
from hpc_fl.data import leaf
from hpc_fl.data.builtin import leaf as module
from hpc_fl.engine.assemble.parts import read_divided
from hpc_fl.errors import ConfigError, DataError
from tests.unit.data.leaf_files import images, windows, write_leaf


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache/hpc_fl/leaf"


@pytest.fixture
def root(tmp_path):
    write_leaf(tmp_path / "train/0.json", c=images(1, 2), b=images(3), empty=images())
    write_leaf(tmp_path / "train/1.json", c=images(4))
    write_leaf(tmp_path / "test/0.json", c=images(5), a=images(6))
    return tmp_path


def config(root, *settings):
    quiet = {"progress": False, "tensorboard": False, "report": False}
    tree = {"data": {"name": "leaf", "root": root}, "rounds": 1, "telemetry": quiet}
    return hpc_fl.make_config(tree, ["model=logistic", "training.executor=loop", *settings])


def test_each_sample_keeps_its_user_across_files_and_splits(root):
    data = leaf(root)
    for source, users, labels in ((data.train, "ccbc", [1, 2, 3, 4]), (data.test, "ca", [5, 6])):
        x, y = source.rows(np.arange(len(source)))
        assert "".join(data.group_names[group] for group in source.groups) == users
        assert (64 * x[:, 0, 27, 27]).tolist() == y.tolist() == labels
        assert source.mapped_bytes == x.nbytes


def test_files_are_converted_once_until_they_change(root):
    with mock.patch.object(module, "_read", wraps=module._read) as read, ThreadPoolExecutor(4) as ranks:
        assert [len(data.train) for data in ranks.map(leaf, [root] * 8)] == [4] * 8
    assert read.call_count == 3
    write_leaf(root / "train/1.json", c=images(10))
    assert leaf(root).train.labels.tolist() == [1, 2, 3, 10]


def test_what_a_crash_leaves_in_the_cache_is_replaced(root, cache):
    leaf(root)
    whole = {path: path.read_bytes() for path in cache.iterdir()}
    for path, content in whole.items():
        path.write_bytes(content[:100])
        path.with_suffix(f".{gethostname()}.partial").write_bytes(content[:100])
    assert leaf(root).train.labels.tolist() == [1, 2, 3, 4]
    assert set(cache.iterdir()) == whole.keys()


def test_an_unwritable_cache_costs_only_a_warning(root, caplog):
    (root / "cache").touch()
    assert leaf(root).train.labels.tolist() == [1, 2, 3, 4]
    assert "XDG_CACHE_HOME" in caplog.text


@pytest.mark.parametrize(
    "damage",
    [
        '{"users": ["c',
        "[]",
        "{}",
        images(62),
        images(1.5),
        images(1) | {"y": [1, 2]},
        {"x": [[None] * 784], "y": [1]},
        {"x": [[0.5] * 783], "y": [1]},
        {"x": ["abc", "a"], "y": ["d", "b"]},
        windows("another data set"),
    ],
)
def test_a_damaged_file_is_named(root, damage):
    path = root / "train/1.json"
    path.write_text(damage) if isinstance(damage, str) else write_leaf(path, c=damage)
    with pytest.raises(DataError, match=r"train/1\.json"):
        leaf(root)


@pytest.mark.parametrize("text", ["To be", "To be, or", "To be, or not to"])
def test_sequences_predict_each_character_of_a_passage_once(tmp_path, text):
    first, second = windows(text), windows("A café!")
    for split in ("train", "test"):
        write_leaf(tmp_path / split / "0.json", a={key: first[key] + second[key] for key in "xy"})
    for sequences, expected in ((False, text[4:] + "f}!"), (True, text[1:] + " caf}!")):
        train = leaf(tmp_path, sequences=sequences).train
        _, y = train.rows(np.arange(len(train)))
        assert "".join(module.ALPHABET[token] for token in y[y >= 0]) == expected


def test_the_lstm_learns_one_label_for_each_window_with_either_executor(tmp_path):
    for split in ("train", "test"):
        write_leaf(tmp_path / split / "0.json", a=windows("To be, or", 3), b=windows("not to be", 3))
    model = "model={name: lstm, width: 8}"
    loop, batched = (
        hpc_fl.train(config(tmp_path, model, f"training.executor={name}"), run_dir=tmp_path / name)
        for name in ("loop", "vmap")
    )
    assert loop.model(torch.zeros(2, 3, dtype=torch.int64)).shape == (2, 80)
    assert loop.loss < math.log(80)
    assert batched.loss == pytest.approx(loop.loss)
    torch.testing.assert_close(batched.model.state_dict(), loop.model.state_dict())


def test_the_cohort_is_checked_against_the_counted_parties(root):
    large = config(root, "cohort={name: uniform, size: 12}")
    with pytest.raises(ConfigError, match="got 12, expected at most 2"):
        read_divided(large)
    write_leaf(root / "train/2.json", **{f"user{i}": images(i) for i in range(11)})
    assert read_divided(large)[0].parties == 13
    assert read_divided(config(root, "partition=shuffle", "parties=3"))[0].parties == 3


def test_a_batched_run_knows_the_users_by_name_and_resumes(root):
    settings = "training.executor=vmap", "strategy.weighting={b: 1, c: 2}"
    whole = hpc_fl.train(config(root, *settings, "rounds=2"), run_dir=root / "whole")
    hpc_fl.train(config(root, *settings), run_dir=root / "run")
    resumed = hpc_fl.train(config(root, *settings, "rounds=2"), run_dir=root / "run", resume=True)
    assert resumed.loss == whole.loss
