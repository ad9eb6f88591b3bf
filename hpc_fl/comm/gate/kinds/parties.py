"""The kinds of message that set up a run's parties, and those of a vertical run."""

from typing import Final

from hpc_fl.comm.gate.kind import MessageKind

RESUME_STATE: Final = MessageKind(
    "start of a resumed run",
    "from the first rank only: the stored preprocessing, the parties' names, the number of classes and the "
    "names of the model's shared and constant tensors",
    "what all sites agreed on when the run began, which is new only to a site that joins later",
)
PARTY_METADATA: Final = MessageKind(
    "party metadata",
    "each party's name, its numbers of training and held-out rows (and of held-out tokens and bytes), the "
    "names, shapes and types of the model's inputs, declared class names, whether the rows fit in memory, "
    "whether `collate_fn` encodes class labels, and whether as probabilities, "
    "whether the site has warnings, and under differential privacy which kinds of data-dependent step "
    "read its data",
    "all of this, for each site. A party is named after its file unless `data.site` is set",
)
BLINDED_FINGERPRINTS: Final = MessageKind(
    "blinded fingerprints",
    "hashes of each party's rows and of the shared test set, multiplied by secret keys that are new in "
    "every comparison",
    "which parties hold identical rows. A rank can test a guess only by joining with that whole table, "
    "and a correct guess stops the run",
)
CLASS_FLAGS: Final = MessageKind(
    "class flags",
    "whether the site's largest label reaches given values, whether its labels begin at 0 or at 1, "
    "whether they fill a tenth of their range, and under noise whether it has read its number of classes "
    "off its labels",
    "the number of classes, and whether sites number them differently, but not which sites or how many",
    confidential=True,
)
VERTICAL_METADATA: Final = MessageKind(
    "vertical metadata",
    "the site's name, its numbers of rows and of model inputs, whether it has the target, the number of "
    "classes, and whether it has warnings",
    "all of this, for each site, but no column name or category",
)
BLINDED_IDS: Final = MessageKind(
    "private set intersection",
    "hashes of the site's ids in random order, multiplied by secret keys; from the label owner, which of "
    "them all sites have",
    "each site's number of ids, the ids that all sites have, and one bit of each id's hash. With three or "
    "more sites, the label owner also learns which of its own ids each site has",
)
VERTICAL_SPLIT: Final = MessageKind(
    "vertical split",
    "from the label owner: whether each common row is trained on, held out, or has no target",
    "this, for each person whom all sites have",
)
ACTIVATIONS: Final = MessageKind(
    "activations and their gradients",
    "for each row of a batch, the output of the site's layers; from the label owner, its gradient",
    "these values unmasked, from which features and labels can be inferred. Vertical runs have no secure "
    "aggregation",
)
VERTICAL_RESULTS: Final = MessageKind(
    "vertical results",
    "whether the site hosts a party, stops or has diverged; from the label owner, the loss, the scores on "
    "all held-out rows, and the number of rows that it scored",
    "all of this",
)
