"""DeepSqueeze: gossip of encoded rows with error feedback.

Tang, Lian, Qiu, Yuan, Zhang, Zhang, Liu: DeepSqueeze: Decentralization Meets Error-Compensated Compression,
2019. With the residual d_i: v_i = x_i + d_i; C(v_i) is sent; d_i = v_i - C(v_i);
x_i += eta sum_j w_ij (C(v_j) - C(v_i)).
"""

from collections.abc import Mapping
from functools import cached_property
from typing import ClassVar

from torch import Tensor

from hpc_fl.compression import Codec, Payload
from hpc_fl.compression.error_feedback import ErrorFeedback
from hpc_fl.core.state import PartyStates
from hpc_fl.gossip.encoded import EncodedMixer, detached
from hpc_fl.gossip.routes import Routes
from hpc_fl.gossip.steps import default_squeeze_step


class DeepSqueezeMixer(EncodedMixer):
    """DeepSqueeze gossip, which works with any codec and with time-varying mixing matrices.

    The nodes reach only approximate consensus (about a tenth of a Gaussian row's norm with top-k 10% or
    signs), because the models themselves are compressed. :class:`ChocoMixer` compresses differences instead.
    The step size eta defaults to :func:`hpc_fl.gossip.steps.default_squeeze_step`. The mixer holds one
    residual (n,) per node, which stays unchanged when the node's row is not finite.

    The arguments are those of :class:`EncodedMixer`.
    """

    name: ClassVar[str] = "squeeze"

    @cached_property
    def _feedback(self) -> ErrorFeedback:
        return ErrorFeedback(self.codec)

    def _prepare(self, rows: Tensor, routes: Routes, round_: int) -> Codec:
        if self.step is None:
            self.step = default_squeeze_step(self.codec, rows.shape[1])
        return self.codec

    def _encode(self, codec: Codec, node: int, x: Tensor, round_: int) -> Payload:
        return detached(self._feedback.encode(node, round_, x), x)

    def state(self) -> PartyStates:
        """Return the error-feedback state of each hosted node."""
        return self._feedback.state()

    def restore(self, state: Mapping[int, Mapping[str, Tensor]]) -> None:
        """Load copies of the hosted nodes' residuals from a result of :meth:`state`."""
        hosted = {node: state[node] for node in self._nodes if node in state}
        self._feedback.restore(
            {node: {name: tensor.clone() for name, tensor in saved.items()} for node, saved in hosted.items()}
        )
