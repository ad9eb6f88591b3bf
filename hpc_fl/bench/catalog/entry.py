"""The form of an entry in the catalog, and the options that several benchmarks share."""

from collections.abc import Mapping
from typing import Final, NamedTuple, TypeAlias

Options: TypeAlias = Mapping[str, tuple[str | None, str]]
"""The default and the meaning of each option. A default of None is computed by the benchmark."""


class Benchmark(NamedTuple):
    """The description of one benchmark.

    Attributes:
        summary: What the benchmark measures, and its baseline.
        minutes: The approximate duration on 2 cores.
        quick: The options that ``--quick`` sets.
        options: The benchmark's options.
        case_options: Further options by case, if the cases have different ones.
    """

    summary: str
    minutes: float
    quick: str
    options: Options
    case_options: Mapping[str, Options] = {}


SEEDS: Final = ("0,1,2", "Seeds, one run for each.")
RANKS: Final = ("2", "MPI ranks of each run.")
HOSTS: Final = ("4", "Hosts of the virtual cluster, with one rank each.")
RATE: Final = ("1gbit", "Link rate of the virtual cluster, in tc's notation.")
TIMES: Final = ("5", "Timed calls of each scheme.")
WARMUP: Final = ("8", "Untimed calls of each scheme that has an error-feedback residual.")
CONFIG: Final = (None, "Configuration file (default: the digits example).")
FIGURE: Final = ("", "Write a plot to this file.")
ENCODER: Final = ("sentence-transformers/all-MiniLM-L6-v2", "A Hugging Face encoder's name, or its folder.")
TEXT: Final = ("", "The decoder's text file (default: WordNet's definitions).")
WORDNET: Final = ("/usr/share/wordnet", "Folder of the WordNet database (Debian's wordnet-base).")
FASHION: Final = ("/usr/share/datasets/fashion-mnist", "Folder of Debian's dataset-fashion-mnist.")
ROUNDS: Final = "Rounds of each run."
