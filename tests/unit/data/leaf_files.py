"""Small files in LEAF's format."""

import json


def images(*labels):
    """Return samples whose pixels are their label / 64."""
    return {"x": [[label / 64] * 784 for label in labels], "y": list(labels)}


def windows(text, length=4):
    return {"x": [text[i : i + length] for i in range(len(text) - length)], "y": list(text[length:])}


def write_leaf(path, **users):
    path.parent.mkdir(parents=True, exist_ok=True)
    sizes = [len(samples["y"]) for samples in users.values()]
    path.write_text(json.dumps({"users": list(users), "num_samples": sizes, "user_data": users}))
