"""The options that several benchmarks share."""

from typing import Final

SEEDS: Final = ("0,1,2", "Seeds, one run for each.")
RANKS: Final = ("2", "MPI ranks of each run.")
CONFIG: Final = (None, "Configuration file (default: the digits example).")
ENCODER: Final = ("sentence-transformers/all-MiniLM-L6-v2", "A Hugging Face encoder's name, or its folder.")
TEXT: Final = ("", "The decoder's text file (default: WordNet's definitions).")
WORDNET: Final = ("/usr/share/wordnet", "Folder of the WordNet database (Debian's wordnet-base).")
FASHION: Final = ("/usr/share/datasets/fashion-mnist", "Folder of Debian's dataset-fashion-mnist.")
