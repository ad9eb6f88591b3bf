"""The choice of the mixer that suits a codec."""

from collections.abc import Callable
from typing import Final

from hpc_fl.collectives.ranks import Ranks, borrowed_transport
from hpc_fl.compression import Codec, Identity
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.errors import CodecError
from hpc_fl.gossip.choco import ChocoMixer
from hpc_fl.gossip.deep_squeeze import DeepSqueezeMixer
from hpc_fl.gossip.dense import DenseMixer
from hpc_fl.gossip.encoded import DirectMixer, EncodedMixer, Step
from hpc_fl.gossip.mixer import Mixer
from hpc_fl.gossip.routes import Placement

MIXERS: Final[dict[str, Callable[..., EncodedMixer]]] = {
    "direct": DirectMixer,
    "choco": ChocoMixer,
    "squeeze": DeepSqueezeMixer,
}
"""The compressed mixers, by the method names that codec specifications use."""


def mixing(
    comm: Ranks,
    codec: Codec | None = None,
    *,
    placement: Placement | None = None,
    method: str | None = None,
    changing: bool = False,
    step: Step = None,
    ledger: Ledger | None = None,
) -> Mixer:
    """Create the gossip mixer that suits a codec. Every rank must call this, once per buffer to be mixed.

    Args:
        comm: The ranks, as a transport, an mpi4py communicator or a torch ProcessGroup.
        codec: The compression of the rows. None sends them uncompressed.
        placement: The nodes that each rank hosts. None means that rank r hosts node r.
        method: "dense" or a key of :data:`MIXERS`. None selects the codec's default. For a codec that needs
            error feedback, that is CHOCO if the codec is contractive and DeepSqueeze otherwise.
        changing: Whether the mixing matrix changes between calls. If so, DeepSqueeze replaces CHOCO.
        step: The consensus step size of CHOCO or DeepSqueeze, in (0, 1]. None chooses it from the codec and
            the graph, and "codec" from the codec alone.
        ledger: Counts the bytes sent.

    Returns:
        The mixer. Call its ``close`` on every rank when done.

    Raises:
        CodecError: If the codec does not support gossip, or ``step`` is out of range.

    Example:
        ```python
        mixer = mixing(world, TopK(ratio=0.05))
        mixer.mix(rows, Schedule(ring(world.size)).matrix(0), round_=0)
        ```
    """
    ledger = ledger or Ledger()
    codec = codec or Identity()
    # A codec lists the methods that suit it, with its default first.
    method = method or next(iter(codec.mixed_by), None)
    if method is None:
        raise CodecError(f"gossip: {codec.name} cannot be mixed; use fourbit, bf16 or another")
    if changing and method == "choco":
        method = "squeeze"
    with borrowed_transport(comm) as transport:
        nodes = tuple((rank,) for rank in range(transport.size)) if placement is None else placement
        if method == "dense":
            return DenseMixer(transport, ledger, nodes)
        options = {} if method == "direct" else {"step": step}
        return MIXERS[method](transport, ledger, nodes, codec, **options)
