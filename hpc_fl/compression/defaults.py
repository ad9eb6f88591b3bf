"""The meaning of the names ``onebit`` and ``topk`` in each interface.

The rows differ because each interface keeps the results with which it was released. This module imports
neither NumPy nor torch, so that checking a configuration is fast.
"""

from collections.abc import Mapping
from typing import Any, Final, Literal, NamedTuple

from hpc_fl.compression.nearest_blocks import SIGN_BLOCK
from hpc_fl.compression.specs import SPECS, USUAL_RATIO, SparsitySpec, Spec

AUTO_BLOCK: Final = "auto"
"""The ``block`` of 1-bit that selects its rotated form."""
HOROVOD_BLOCK: Final = 256


class Defaults(NamedTuple):
    """The options of the codecs that one interface selects by name.

    Attributes:
        block: The elements that share a scale of 1-bit, ``AUTO_BLOCK``, or None for a single scale.
        gossips: Whether a sparsifier gets its ``gossip_ratio``.
    """

    block: int | Literal["auto"] | None
    gossips: bool = False

    def options(self, name: str, given: Mapping[str, object]) -> dict[str, Any]:
        """Return the options that the codec ``name`` gets beside those ``given``."""
        kind = SPECS.get(name, Spec)
        # 1-bit gets this interface's block, unless the caller has chosen a block or segments.
        if kind.has_rotated_form and self.block is not None and not {"block", "segments"} & given.keys():
            return {"block": self.block}
        if issubclass(kind, SparsitySpec) and "ratio" not in given and given.get("k") is None:
            return {"ratio": kind.gossip_ratio if self.gossips else USUAL_RATIO}
        return {}


TRAIN: Final = Defaults(AUTO_BLOCK)
UNROTATED: Final = Defaults(SIGN_BLOCK)
"""For the runs of ``train`` that a rotation would harm, and for the scripts' optimisers."""
GOSSIP: Final = Defaults(SIGN_BLOCK, gossips=True)
SECTION: Final = Defaults(None)
"""For a codec's section on its own, as in ``ddp.compress`` and inside a chain."""
HOROVOD: Final = Defaults(HOROVOD_BLOCK)


def describe_signs(options: Mapping[str, Any]) -> str:
    """Name the encoding that the ``options`` of 1-bit select, and its share of a large float32 buffer."""
    block = options.get("block")
    if block == AUTO_BLOCK:
        return "rotated, 1/30"
    if block is None:
        return "a scale per tensor, 1/32" if options.get("segments") else "one scale, 1/32"
    # An element takes one bit, and its block a scale of 32 bits.
    return f"blocks of {block}, 1/{32 / (1 + 32 / block):.2g}"
