"""Error feedback, which adds the compression error of one round to the next round's update.

Seide et al.: 1-Bit Stochastic Gradient Descent, Interspeech 2014; Karimireddy, Rebjock, Stich, Jaggi: Error
Feedback Fixes SignSGD, ICML 2019. Momentum correction and factor masking: Lin, Han, Mao, Wang, Dally: Deep
Gradient Compression, ICLR 2018. Decay: Sarfi, Thérien, Lidin, Belilovsky: Communication Efficient LLM
Pre-training with SparseLoCo, 2025.
"""

from collections.abc import Hashable, Iterable, Mapping

import torch
from torch import Tensor

from hpc_fl.compression.arrays import as_array, as_tensor, set_elements
from hpc_fl.compression.backends import on_device
from hpc_fl.compression.codec import Codec, Kept, apply_decay, require_decay
from hpc_fl.compression.four_bits import short_name
from hpc_fl.compression.host_codec import HostCodec
from hpc_fl.compression.payload import Payload
from hpc_fl.core.multidevice import MultiDeviceTensor, parts_of, place_like
from hpc_fl.errors import CodecError

_MOMENTUM = "momentum"


class ErrorFeedback:
    """Encodes parties' updates with a codec, and stores an error-feedback residual for each party.

    It needs n floats per party plus one spare buffer, and twice that with momentum.

    Args:
        codec: The codec.
        momentum: The factor, in [0, 1), of momentum correction: the velocity ``u = momentum * u + x`` is
            encoded instead of the update x. The strategy should then use no momentum.
        masking: Whether to zero the velocity at the elements that were sent (momentum factor masking). It
            requires momentum and a sparsifying codec.
        decay: The factor, in (0, 1], by which the residual is multiplied before it is added to the next
            update. With a value below 1 the residual can replace server momentum.

    Raises:
        CodecError: If ``momentum`` or ``decay`` is out of range, or the requirements of ``masking`` are not
            met.

    Example:
        >>> feedback = ErrorFeedback(TopK(ratio=0.01))
        >>> payload = feedback.encode(party_id=0, round_=0, x=torch.randn(1000))
    """

    def __init__(
        self, codec: Codec, *, momentum: float = 0.0, masking: bool = False, decay: float = 1.0
    ) -> None:
        require_decay(decay)
        if not 0 <= momentum < 1:
            raise CodecError(f"error feedback: momentum = {momentum} given; 0 or more and below 1 expected")
        if masking and not (momentum and codec.selects):
            raise CodecError(
                f"error feedback: masking needs momentum above 0 and a codec that chooses elements; "
                f"momentum = {momentum} and {short_name(codec)} given"
            )
        self.codec = codec
        self._momentum = momentum
        self._masking = masking
        self._decay = decay
        self._kept: dict[int, Kept] = {}
        self._spares: dict[Hashable, list[Tensor]] = {}
        self._replaced: tuple[int, Kept] | None = None
        """The party of the last call and its state before that call, which :meth:`take_back` restores."""

    def encode(self, party_id: int, round_: int, x: Tensor) -> Payload:
        """Encode a party's update plus its residual, and store the new residual on the update's devices.

        Args:
            party_id: The party that produced the update.
            round_: The round, which selects schedules and random streams.
            x: The float32 update (n,). It is not modified.

        Raises:
            NotFiniteError: If the corrected update holds a NaN or an infinity. The state is unchanged.
            CodecError: If the codec cannot encode ``x``. The state is unchanged.
        """
        self._release_undo_state()
        array = as_array(x, "update")
        with on_device(array):
            return self._encode(party_id, self.codec.at(round_, party_id), as_tensor(array))

    def _encode(self, party_id: int, codec: Codec, x: Tensor) -> Payload:
        """Run :meth:`encode`. New state goes to spare buffers, so the old state survives an error."""
        stored = self._kept.get(party_id, {})
        kept = {name: _placed(tensor, x) for name, tensor in stored.items()}
        stored.update(kept)  # Release restored copies that are on other devices.
        velocity = kept.pop(_MOMENTUM, None)
        spare = self._spare(x)
        new_velocity = self._next_velocity(x, velocity)

        try:
            payload, new_state = codec.encode_keeping(
                x if new_velocity is None else new_velocity, kept or None, spare
            )
            if self._masking and new_velocity is not None:
                sent = codec.read(payload, as_array(new_velocity)).indices
                set_elements(new_velocity, sent, 0)
        except Exception:
            self._recycle(spare, new_velocity)
            raise

        # A lossless codec has no residual, and has not used the spare buffer.
        self._recycle(None if "residual" in new_state else spare)
        self._replaced = party_id, stored
        new_state = apply_decay(new_state, self._decay)
        self._kept[party_id] = new_state if new_velocity is None else {**new_state, _MOMENTUM: new_velocity}
        return payload

    def scale_residuals(self, party_ids: Iterable[int], factor: float) -> None:
        """Multiply the parties' residuals by ``factor``, skipping parties that have no state here."""
        for kept in filter(None, map(self._kept.get, party_ids)):
            codec_state = {name: tensor for name, tensor in kept.items() if name != _MOMENTUM}
            kept.update(apply_decay(codec_state, factor))

    def take_back(self) -> None:
        """Undo the most recent :meth:`encode`, because its payload will not be sent.

        Raises:
            CodecError: If there is no call to undo. Only one call can be undone.
        """
        if self._replaced is None:
            raise CodecError("error feedback: nothing to take back; call encode before")
        party_id, before = self._replaced
        # Swap the two states, so that the buffers of the undone call are the ones to be recycled.
        self._replaced = party_id, self._kept.pop(party_id)
        self._release_undo_state()
        if before:
            self._kept[party_id] = before

    def _release_undo_state(self) -> None:
        """Recycle the buffers of the state that the last call replaced."""
        if self._replaced is not None:
            self._recycle(*(self._replaced[1].get(name) for name in ("residual", _MOMENTUM)))
            self._replaced = None

    def state(self) -> dict[int, Kept]:
        """Return each party's state by id, with materialised residuals, for a checkpoint.

        The tensors are not copies, and are valid only until the next call.
        """
        if isinstance(self.codec, Codec | HostCodec):  # A duck-typed codec may lack form_residual.
            for kept in self._kept.values():
                self.codec.form_residual(kept)
        return {party: dict(kept) for party, kept in self._kept.items()}

    def restore(self, states: Mapping[int, Mapping[str, Tensor]]) -> None:
        """Replace all state by ``states``, the :meth:`state` of any parties from any ranks.

        This object takes ownership of the tensors, and moves them to the device of a party's next update.
        """
        self._kept = {party: dict(kept) for party, kept in states.items()}
        self._replaced = None

    def _next_velocity(self, x: Tensor, velocity: Tensor | None) -> Tensor | None:
        """Return ``momentum * velocity + x`` in a separate buffer, or None if momentum is off."""
        if not self._momentum:
            return None
        if velocity is None:
            return self._spare(x).copy_(x)
        if velocity.shape != x.shape:
            raise CodecError(f"momentum: {velocity.numel()} elements kept, the update has {x.numel()}")
        return torch.add(x, velocity, alpha=self._momentum, out=self._spare(x))

    def _spare(self, x: Tensor) -> Tensor:
        """Return an uninitialised buffer like ``x``, a recycled one if possible."""
        spares = self._spares.get(_placement(x))
        return spares.pop() if spares else torch.empty_like(x)

    def _recycle(self, *buffers: Tensor | None) -> None:
        for buffer in buffers:
            if buffer is not None:
                self._spares.setdefault(_placement(buffer), []).append(buffer)


def _placed(state: Tensor, x: Tensor) -> Tensor:
    """Move state to the devices of ``x``. Scales and hints of a split buffer stay with its payloads."""
    if isinstance(x, MultiDeviceTensor) and state.shape != x.shape:
        return state.cpu()
    return place_like(state, x)


def _placement(x: Tensor) -> Hashable:
    """Return the length and the device of each part of ``x``, by which spare buffers are matched."""
    return tuple((part.numel(), part.device) for part in parts_of(x))
