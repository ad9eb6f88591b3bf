"""Fine-tune a tagger on DATA/SITE.jsonl and DATA/test.jsonl, whose rows hold the lists words and tags.

pip install transformers
hpc-fl train docs/examples/recipes/token_classes.yaml -n 2 data.args.path=samples/entities
mpirun -n 2 python docs/examples/recipes/token_classes.py samples/entities
"""

from itertools import chain

import common
import torch
from sklearn.metrics import f1_score
from transformers import AutoModelForTokenClassification, AutoTokenizer, DataCollatorForTokenClassification

import hpc_fl

IGNORED = -100  # The loss and the metrics skip this label.


def tags_in(sites: dict[str, list[dict]], test: list[dict]) -> list[str]:
    return sorted({tag for row in chain(test, *sites.values()) for tag in row["tags"]})


def make_data(path: str, run_config: hpc_fl.Config) -> hpc_fl.LocalData:
    tokenizer = AutoTokenizer.from_pretrained(run_config.model.args["pretrained"])
    sites, test = common.read_sites(path)
    tags = tags_in(sites, test)

    def encode(row: dict) -> dict[str, list[int]]:
        """Tokenise a sentence, and label only the first token of each word."""
        tokens = tokenizer(row["words"], is_split_into_words=True, truncation=True)
        labels = []
        previous_word = None
        for word in tokens.word_ids():
            starts_word = word is not None and word != previous_word
            labels.append(tags.index(row["tags"][word]) if starts_word else IGNORED)
            previous_word = word
        return {**tokens, "labels": labels}

    return hpc_fl.from_torch(
        {site: list(map(encode, rows)) for site, rows in sites.items()},
        list(map(encode, test)),
        collate_fn=DataCollatorForTokenClassification(tokenizer),
    )


def make_model(pretrained: str, run_config: hpc_fl.Config) -> torch.nn.Module:
    tags = tags_in(*common.read_sites(run_config.data.args["path"]))
    return AutoModelForTokenClassification.from_pretrained(pretrained, id2label=dict(enumerate(tags)))


def macro_f1(logits: torch.Tensor, labels: torch.Tensor) -> float:
    """Return the mean F1 score of the tags, over all words of the test set."""
    return f1_score(labels, logits.argmax(-1), average="macro")


if __name__ == "__main__":
    common.train(__file__, common.make_parser(__doc__).parse_args())
