"""The labelled texts: WordNet's definitions, each with the lexicographer file that WordNet assigns it to.

George A. Miller: WordNet: A Lexical Database for English, Communications of the ACM 38(11), 1995.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, Self

import numpy as np

from hpc_fl.errors import DataError

FILES: Final = ("data.noun", "data.verb", "data.adj", "data.adv")
CLASSES: Final = 45
"""The number of lexicographer files, such as noun.animal and verb.motion."""
_SPLIT_SEED: Final = 0x676C6F73


class Row(NamedTuple):
    """A definition and its class."""

    text: str
    label: int


def read_glosses(folder: Path) -> list[Row]:
    """Return the distinct definitions in a WordNet database, without their example sentences.

    Raises:
        DataError: If a file is missing or has another format.
    """
    labels: dict[str, int] = {}
    for path in (folder / name for name in FILES):
        try:
            lines = path.read_text(errors="replace").splitlines()
        except OSError as error:
            raise DataError(
                f"data: cannot read {path} ({error.strerror}). Install WordNet with `apt-get install "
                f"wordnet-base`, or set data= to a folder with {', '.join(FILES)}."
            ) from None
        for number, line in enumerate(lines, 1):
            if not line or line.startswith(" "):  # The licence at the top of each file is indented.
                continue
            # A line reads: OFFSET CLASS ... | definition; "example sentence"
            head, bar, gloss = line.partition(" | ")
            label = "".join(head.split(maxsplit=2)[1:2])  # the second word, or "" if there is none
            if not (bar and label.isdecimal() and int(label) < CLASSES):
                raise DataError(
                    f"data: {path}, line {number}: expected 'OFFSET CLASS ... | GLOSS' with a class below "
                    f"{CLASSES}, but got {line[:40]!r}. Set data= to the dict folder of WordNet 3."
                )
            labels.setdefault(gloss.partition('"')[0].strip(" ;:"), int(label))
    return [Row(text, label) for text, label in labels.items() if text]


@dataclass(frozen=True)
class Splits:
    """Three disjoint sets of rows: for training, for choosing settings, and for the reported loss."""

    train: list[Row]
    tuning: list[Row]
    held_out: list[Row]

    @classmethod
    def of(cls, rows: list[Row], tuning: int, held_out: int, train: int) -> Self:
        """Split distinct rows at random, in the same way for every seed.

        Args:
            rows: All rows.
            tuning: The size of the tuning set.
            held_out: The size of the held-out set.
            train: The least number of rows that must remain for training.

        Raises:
            DataError: If there are too few rows.
        """
        if len(rows) < tuning + held_out + train:
            raise DataError(
                f"data: {len(rows)} distinct definitions are too few for {train} training, {tuning} tuning "
                f"and {held_out} held-out rows. Lower steps, batch, tuning or held_out."
            )
        mixed = [rows[index] for index in np.random.default_rng(_SPLIT_SEED).permutation(len(rows))]
        return cls(mixed[held_out + tuning :], mixed[held_out : held_out + tuning], mixed[:held_out])

    def stream(self, rank: int, ranks: int, seed: int, count: int) -> list[Row]:
        """Return the first ``count`` rows that a rank trains on. No two ranks ever share a row."""
        rank_rows = self.train[rank::ranks]
        order = np.random.default_rng((seed, rank)).permutation(len(rank_rows))
        return [rank_rows[index] for index in order[:count]]
