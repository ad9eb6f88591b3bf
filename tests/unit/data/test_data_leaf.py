"""LEAF's files, their cache, and runs that take their parties from them."""

import errno
import math
from concurrent.futures import ThreadPoolExecutor
from socket import gethostname
from unittest import mock

import numpy as np
import pytest
import torch

import hpc_fl
from hpc_fl.comm.threads.transport import solo
from hpc_fl.data import leaf
from hpc_fl.data.builtin import leaf as module
from hpc_fl.engine.assemble.data.party_data import make_parties, read_divided
from hpc_fl.errors import ConfigError, DataError
from tests.unit.data.leaf_files import (
    images,
    random_texts,
    resumed_from_format_8,
    windows,
    write_leaf,
    write_shakespeare,
)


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
    whole = {path: path.read_bytes() for path in cache.glob("*/*")}
    for path, content in whole.items():
        path.write_bytes(content[:100])
        path.with_name(f"{path.name.partition('.')[0]}.{gethostname()}.partial").write_bytes(content[:100])
    assert leaf(root).train.labels.tolist() == [1, 2, 3, 4]
    assert set(cache.glob("*/*")) == whole.keys()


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
        pytest.param("[" * 100_000 + "]" * 100_000, id="nested"),
        images(1) | {"y": [None]},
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
    first = windows(text)
    second = windows("A café!")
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


def predicted(source, group):
    _, y = source.rows(np.flatnonzero(source.groups == group))
    return "".join(module.ALPHABET[token] for token in y[y >= 0])


def test_the_lists_of_leafs_shakespeare_decide_over_its_counts(tmp_path):
    write_shakespeare(tmp_path, roles := random_texts(a=1080, b=2080))
    data = leaf(tmp_path)
    assert (predicted(data.train, 0), predicted(data.test, 0)) == (roles["a"][80:980], roles["a"][1059:])
    assert (len(data.test), data.notes) == (21 + 121, ())


def test_a_shuffled_role_counts_by_its_text_and_the_run_warns_of_its_test_windows(tmp_path):
    write_shakespeare(tmp_path, roles := random_texts(kept=8080, cut=8080), shuffled=["cut"])
    data = leaf(tmp_path, sequences=True)
    assert predicted(data.train, 0) in roles["cut"]
    assert (np.bincount(data.train.groups).tolist(), np.bincount(data.test.groups).tolist()) == (
        [101, 91],
        [10, 10],
    )
    for (note,) in data.notes, leaf(tmp_path).notes:
        assert note.startswith("warning: the windows of cut were")
        assert "--sf 1.0" in note


@pytest.mark.parametrize("stride", [7, 80])
def test_windows_with_a_stride_are_not_taken_for_shuffled_ones(tmp_path, stride):
    samples = {key: values[::stride] for key, values in windows(random_texts(a=900)["a"], 80).items()}
    for split in ("train", "test"):
        write_leaf(tmp_path / split / "0.json", a=samples)
    data = leaf(tmp_path, sequences=True)
    assert (len(data.train), len(data.test), data.notes) == (len(samples["y"]), len(samples["y"]), ())


def test_a_stored_run_keeps_every_window_of_its_shuffled_role(tmp_path):
    write_shakespeare(tmp_path, random_texts(a=900, b=900), shuffled=["b"])
    data = leaf(tmp_path, sequences=True)
    settings = config(tmp_path, "data.sequences=true", "model={name: lstm, width: 2}", "training.steps=1")
    resumed, whole = resumed_from_format_8(settings, data, tmp_path / "run", given=False)
    assert len(data.as_in_format_8().train) > 700
    assert resumed.loss == whole.loss


@pytest.mark.parametrize(
    ("features", "labels", "classes"), [(30, [0.0, 4.0], 5), (784, [0, 62], 63), (1, [-0.5, 0.5], None)]
)
def test_numeric_vectors_train(tmp_path, features, labels, classes):
    samples = {"x": [[-1.0] * features, [1.0] * features], "y": labels}
    for split in ("train", "test"):
        write_leaf(tmp_path / split / "DATA.JSON", a=samples, b=samples)
    result = hpc_fl.train(config(tmp_path, "training.epochs=60"), run_dir=tmp_path / "run")
    assert (leaf(tmp_path).classes, result.accuracy) == (classes, classes and 1)
    assert result.loss < 0.05


@pytest.mark.parametrize(
    ("kind", "x", "y"),
    [
        ("Sent140", ["17", "Mon Jun 01 10:00:00 PDT 2009", "NO_QUERY", "a", "nice day", "training"], 1),
        ("CelebA", "000001.jpg", 1.0),
        ("Reddit", [["<BOS>", "green", "tea"]], {"target_tokens": [["green", "tea", "<EOS>"]]}),
    ],
)
def test_leafs_other_data_sets_are_named_and_not_called_damaged(root, kind, x, y):
    write_leaf(root / "train/0.json", a={"x": [x], "y": [y]})
    with pytest.raises(DataError, match=rf"0\.json holds .*{kind}.*from_torch\.$"):
        leaf(root)


@pytest.mark.parametrize(
    ("function", "error", "message"),
    [
        ("json.loads", MemoryError(), r"too little memory to read .*0\.json"),
        ("numpy.savez", MemoryError(), "too little memory to convert .*train"),
        ("numpy.savez", OSError(errno.ENOSPC, "No space left"), "train cannot be converted.*No space left"),
    ],
)
def test_a_lack_of_memory_or_disk_is_one_error(root, caplog, function, error, message):
    with mock.patch(function, side_effect=error), pytest.raises(DataError, match=message):
        leaf(root)
    assert not caplog.text


@pytest.mark.parametrize("elsewhere", [False, True])
def test_an_outdated_copy_goes_unless_another_host_maps_it(root, cache, elsewhere):
    def copies_after_a_change(*labels):
        write_leaf(root / "train/1.json", c=images(*labels))
        leaf(root)
        return sum(not path.suffix for path in cache.glob("*/*"))

    with mock.patch(
        "hpc_fl.data.builtin.cache.gethostname", return_value="other." * elsewhere + gethostname()
    ):
        running = leaf(root)
    assert copies_after_a_change(7, 8) == 2 + elsewhere
    assert (64 * running.train.rows(np.arange(4))[0][:, 0, 0, 0]).tolist() == [1, 2, 3, 4]
    del running
    assert copies_after_a_change(7, 8, 9) == 2


@pytest.mark.parametrize("sequences", [False, True])
def test_a_random_holdout_of_overlapping_windows_warns(tmp_path, sequences):
    write_shakespeare(tmp_path, random_texts(a=900))
    settings = config(tmp_path, "evaluate.holdout=0.2", "parties=1")
    notes = make_parties(settings, leaf(tmp_path, sequences=sequences), solo(), torch.device("cpu")).notes
    assert ("warning: evaluate.holdout" in " ".join(notes)) != sequences
