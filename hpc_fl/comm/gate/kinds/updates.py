"""The kinds of message that training sends: updates, their weights, and the protocols that protect them.

Each kind gives its name in the audit log, what it contains, and what its receivers learn under secure
aggregation. Secure aggregation sends a ``confidential`` kind only masked or encrypted. An ``update`` kind
carries a round's model updates, so the audit log says whether it had privacy noise.
"""

from typing import Final

from hpc_fl.comm.gate.declaration import MessageKind

SUM_KEYS: Final = MessageKind(
    "keys of secure sums",
    "public keys, and secret shares and private keys that are encrypted for one receiver",
    "nothing about the data: the keys are random",
)
SUM_SCALES: Final = MessageKind(
    "scales of secure sums",
    "for each block of a secure sum, whether the site's largest magnitude reaches given powers of two",
    "the order of magnitude of the largest value at any site, but not which site has it. A site can subtract "
    "its own part: it learns whether it alone has that magnitude, and then bounds on the others' largest",
    confidential=True,
)
SUM_MEMBERS: Final = MessageKind(
    "members of secure sums",
    "the names of the site's parties in a sum, those with which the sum was opened before, if it was, and "
    "from rank 0 a random id of the run",
    "who contributes to each sum",
)
OPENED_SUMS: Final = MessageKind(
    "opened sums",
    "a sum over the sites that one rank has decrypted, has added noise to, or has kept from before a resume",
    "that sum, also to a site that has joined since",
)
UPDATES: Final = MessageKind(
    "updates",
    "in each round: the model update, the strategy's further buffers, averaged BatchNorm statistics, the "
    "training loss, the row and column norms of error-feedback residuals, and under secure aggregation the "
    "number of clipped updates",
    "their sums over the contributing sites",
    confidential=True,
    update=True,
)
ROUND_TOTALS: Final = MessageKind(
    "round totals",
    "in each round: the weight and number of the site's contributing parties, the ids of those whose update "
    "was not finite, a request to stop, and without secure aggregation the training loss",
    "each site's weight, which is usually its number of training rows, and who was excluded",
)
CLIPPING_COUNTS: Final = MessageKind(
    "clipping counts",
    "under `adaptive_clip`: how many of the site's updates were clipped, and how many were not",
    "the numbers over all sites, which are then masked and logged with the updates",
    confidential=True,
)
CLASS_COUNTS: Final = MessageKind(
    "class counts",
    "under `training.balance_classes`: the number of training rows of each class",
    "the numbers over all sites",
    confidential=True,
)
TOKEN_COUNTS: Final = MessageKind(
    "token counts",
    "under `strategy.weighting: tokens`, if a function collates the batches: each party's number of labels",
    "each site's weight",
)
LABELS_KNOWN: Final = MessageKind(
    "labels known",
    "under `training.balance_classes`: whether the site's labels can be counted",
    "whether they can",
)
LOCAL_STATE: Final = MessageKind(
    "local state",
    "for each evaluation and checkpoint: personal parameters and local buffers, such as BatchNorm statistics",
    "their mean over the parties that have trained",
    confidential=True,
)
TRAINED_PARTIES: Final = MessageKind(
    "trained parties",
    "with personal parameters or local buffers: how many of the site's parties have trained",
    "that number",
)
STUDENT_GRADIENTS: Final = MessageKind(
    "student gradients",
    "under `student`: in each step the gradient on the site's rows of a batch, and at the end the student's "
    "BatchNorm statistics",
    "the gradient of each batch, and which row numbers are in it",
    confidential=True,
)
_REJECTED: Final = "nothing: secure aggregation rejects these options before training"
PARTY_MODELS: Final = MessageKind(
    "party models",
    "under gossip and `strategy: ensemble` or `distil`: each party's model, and outputs and gradients that "
    "are computed from it",
    _REJECTED,
    confidential=True,
    update=True,
)
SELECTION_SCORES: Final = MessageKind(
    "selection scores",
    "under the cohorts `power_of_choice`, `norm`, `lazy` and `ornstein_uhlenbeck`: each party's loss, the "
    "norm of its update, or whether it sends",
    _REJECTED,
    confidential=True,
)
ARRIVALS: Final = MessageKind(
    "arrivals",
    "under deadlines, asynchronous modes and `comm.balance`: which parties have finished and when, the model "
    "version from which each began, and each party's number of training rows",
    "which sites were in time, and in which order",
)
SHARED_SETTINGS: Final = MessageKind(
    "shared settings",
    "from rank 0 only: the key of secret cohorts, the calibrated noise multiplier, and a trace of durations",
    "those settings",
)
PRIVACY_ACCOUNT: Final = MessageKind(
    "privacy account",
    "under noise: the noise multiplier, sampling rate and number of each party's noisy releases, and why no "
    "epsilon holds if none does",
    "each party's number of steps and of training rows",
)
