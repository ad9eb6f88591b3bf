"""Upgrades the states that earlier releases saved to today's layout.

A ``load_state_dict`` passes its state through these functions, so the code behind it knows only one layout.
They leave today's states as they are. An old state keeps its tensors, and continues with today's arithmetic.
"""

import re
from collections.abc import Mapping
from dataclasses import replace

from torch import Tensor

from hpc_fl.gossip.rules import GossipRun
from hpc_fl.gossip.training import FEW_STEPS, choose
from hpc_fl.optimizers.method import CHUNKS_SHARE, Method, bits_of, method_codecs


def upgrade_method(saved: str, ratio: float) -> str:
    """Return a result of :meth:`Method.saved` for a text with the ``repr`` of a method or of its codec.

    A text that names no method's codec stands for the best method within ``ratio``.
    """
    if saved.startswith("{"):
        return saved
    best = Method.within(ratio)
    codec = next((candidate for candidate in method_codecs() if repr(candidate) in saved), None)
    if codec is None:
        return best.saved()

    if share := re.search(r"small_share=(\d+\.\d+(?:e-\d+)?)", saved):
        small_share = float(share[1])
    elif codec == best.codec:
        small_share = best.small_share
    else:
        # The smallest tensors get the least that they can have had: the codec took at most CHUNKS_SHARE of
        # the bits, and the rest went to elements of 16 bits.
        small_share = bits_of(codec) * (1 / CHUNKS_SHARE - 1) / 16
    return Method(codec, small_share=small_share).saved()


def upgrade_mixers(state: Mapping[str, Tensor], run: GossipRun, every: int) -> Mapping[str, Tensor]:
    """Return a per-step optimiser's ``state`` with its mixers' entries under the name of their rule.

    Releases before the rules had names chose the method of ``run`` by ``every``, the steps in a round.
    """
    rule = choose(replace(run, local_momentum=every < FEW_STEPS, is_earlier=True)).rule
    if rule is None:
        return state
    return {re.sub(r"^mixing\.", f"{rule}.", name): entry for name, entry in state.items()}


def upgrade_ages(state: Mapping[str, Tensor], ages: Tensor) -> Mapping[str, Tensor]:
    """Return a 1-bit optimiser's ``state`` with ages of the shape of ``ages``, from its step counts."""
    if "ages" in state or "steps" not in state:
        return state
    return {**state, "ages": state["steps"].expand_as(ages)}
