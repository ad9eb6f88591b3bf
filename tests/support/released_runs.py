"""The run folders of the released commits, which tests/released keeps in one archive for each release."""

import json
import tarfile
from functools import cache
from pathlib import Path

RELEASED = Path(__file__).parents[1] / "released"


@cache
def expected_scores():
    """Return the round, accuracy and loss that each release reached from its runs, by ``COMMIT/NAME``."""
    scores = {}
    for file in sorted(RELEASED.glob("*/scores.json")):
        for name, run_scores in json.loads(file.read_text()).items():
            scores[f"{file.parent.name}/{name}"] = run_scores
    return scores


def unpack(archive, folder):
    """Unpack the file ``archive`` into ``folder``."""
    with tarfile.open(archive) as tar:
        tar.extractall(folder)


class ReleasedRuns:
    """Gives the path of ``COMMIT/NAME`` below ``folder``, and unpacks each release at its first use."""

    def __init__(self, folder):
        self._folder = folder

    def __call__(self, name):
        commit = name.partition("/")[0]
        if not (self._folder / commit).exists():
            unpack(RELEASED / commit / "runs.tar.gz", self._folder / commit)
        return self._folder / name
