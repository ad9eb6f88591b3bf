"""Small files in LEAF's format."""

import json
import random
from unittest import mock

import hpc_fl


def images(*labels):
    """Return samples whose pixels are their label / 64."""
    return {"x": [[label / 64] * 784 for label in labels], "y": list(labels)}


def windows(text, length=4):
    return {"x": [text[i : i + length] for i in range(len(text) - length)], "y": list(text[length:])}


def write_leaf(path, **users):
    path.parent.mkdir(parents=True, exist_ok=True)
    sizes = [len(samples["y"]) for samples in users.values()]
    path.write_text(json.dumps({"users": list(users), "num_samples": sizes, "user_data": users}))


def write_shakespeare(root, roles, *, shuffled=()):
    """Write the texts of ``roles`` as LEAF's sample.py and split_data.py do for ``-s niid -t sample``.

    The test split lacks its first 79 windows, but counts them. A role that ``--sf`` cuts is shuffled first.
    """
    files = {split: {"users": [*roles], "num_samples": [], "user_data": {}} for split in ("train", "test")}
    for role, text in roles.items():
        samples = windows(text, 80)
        order = list(range(len(samples["y"])))
        if role in shuffled:
            random.Random(0).shuffle(order)
        cut = int(0.9 * len(order))
        for split, rows, count in ("train", order[:cut], cut), ("test", order[cut + 79 :], len(order) - cut):
            files[split]["num_samples"].append(count)
            files[split]["user_data"][role] = {key: [samples[key][row] for row in rows] for key in "xy"}
    for split, content in files.items():
        (root / split).mkdir(parents=True)
        (root / split / f"all_data_niid_0_keep_0_{split}_9.json").write_text(json.dumps(content))


def random_texts(**lengths):
    return {role: "".join(random.Random(role).choices("abcdefgh ", k=n)) for role, n in lengths.items()}


def resumed_from_format_8(config, data, folder, *, given):
    """Begin a run on the samples of format 8, and resume it. With ``given``, ``data`` come from Python."""
    earlier = data.as_in_format_8()
    with (
        mock.patch("hpc_fl.engine.rundir.FORMAT", 8),
        mock.patch("hpc_fl.engine.assemble.run.read_data", return_value=earlier),
    ):
        hpc_fl.train(config, run_dir=folder, dataset=earlier if given else None)
    longer = config.model_copy(update={"rounds": 2})
    resumed = hpc_fl.train(longer, run_dir=folder, dataset=data if given else None, resume=True)
    return resumed, hpc_fl.train(longer, run_dir=folder.with_name("whole"), dataset=earlier)
