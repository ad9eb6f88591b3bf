"""Codecs that sparsify and then quantise, such as top-k with 4 bits per value.

Basu, Data, Karakus, Diggavi: Qsparse-local-SGD: Distributed SGD with Quantization, Sparsification, and Local
Computations, NeurIPS 2019. Ternary: Sattler, Wiedemann, Müller, Samek: Robust and Communication-Efficient
Federated Learning from Non-IID Data, IEEE TNNLS 2019 (sparse ternary compression).
"""

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import ClassVar, Self, get_args

from hpc_fl.compression.arrays import move_all_like, move_like
from hpc_fl.compression.backends import Array, backend_of
from hpc_fl.compression.codec import Codec, Inputs, Kept
from hpc_fl.compression.floats import BF16, FP16
from hpc_fl.compression.indices import max_index_bytes, read_indices, write_indices
from hpc_fl.compression.payload import Payload
from hpc_fl.compression.qsgd import QSGD
from hpc_fl.compression.reading import Reading, require, require_values, validation_site
from hpc_fl.compression.sections import KernelCodec
from hpc_fl.compression.signs import OneBit, SignSGD
from hpc_fl.compression.sparse import Sparse, Threshold, TopK, sparse_reading
from hpc_fl.compression.specs import ChainSpec, TernarySpec
from hpc_fl.errors import CodecError, WireError

Values = FP16 | BF16 | OneBit | SignSGD | QSGD


class Chained(KernelCodec):
    """The base class of codecs that select elements with one codec and encode their values with another.

    The payload holds the parts of the values' payload, then the indices. Its meta is (k, index coding, id of
    the value codec, that codec's meta).
    """

    inside: ClassVar[Mapping[int, type[Codec]]]
    """The permitted value codecs by id. Chains are excluded, so a payload nests at most once."""

    @abstractmethod
    def pair(self) -> tuple[Sparse, Codec]:
        """Return the sparsifier and the codec of the selected values."""

    def contraction(self, n: int) -> float | None:
        # The selection and quantisation errors are orthogonal, so they add: 1 - d1 + d1 (1 - d2).
        sparsifier, value_codec = self.pair()
        d1 = sparsifier.contraction(n)
        d2 = value_codec.contraction(sparsifier.most(n))
        return None if d1 is None or d2 is None else d1 * d2

    def _section_bytes(self, n: int) -> int:
        sparsifier, value_codec = self.pair()
        k = sparsifier.most(n)
        return value_codec.nbytes(k) + max_index_bytes(k, n)

    @property
    def keeps(self) -> tuple[str, ...]:
        return self.pair()[0].keeps

    def _encode(self, inputs: Inputs) -> tuple[Payload, Kept]:
        sparsifier, value_codec = self.pair()
        n = inputs.g.size
        indices, selected, extra_state = sparsifier.select(inputs)
        value_payload = value_codec.encode(selected)
        if inputs.c is not None:
            # The residual c is 0 at the selected elements. Add their quantisation error there.
            value_codec.read(value_payload, selected).add(-1.0, selected)
            backend_of(inputs.c).scatter_add(indices, selected, 1.0, inputs.c)

        coding, index_part = write_indices(indices, n)
        meta = (value_payload.n, coding, value_payload.codec, *value_payload.meta)
        return Payload(self.id, n, (*value_payload.parts, index_part), meta), extra_state

    @classmethod
    def _read_section(cls, payload: Payload, like: Array) -> Reading:
        enough = len(payload.meta) >= 3 and len(payload.parts) >= 1
        require(enough, payload, "3 meta and an index part expected")
        k, coding, codec, *meta = payload.meta
        if codec not in cls.inside:
            known = sorted(cls.inside)
            raise WireError(f"chained payload with values of codec {codec}; possible are {known}")

        *value_parts, index_part = payload.parts
        site = validation_site(payload, like)
        indices = read_indices(coding, move_like(index_part, site), k, payload)
        values = backend_of(site).empty(k, "float32")
        # The remaining parts are an ordinary payload of k values.
        cls.inside[codec].read(Payload(codec, k, tuple(value_parts), tuple(meta)), values).into(values)
        require_values(values, payload)
        return sparse_reading(*move_all_like([indices, values], like))


@dataclass(frozen=True)
class Chain(ChainSpec, Chained):
    """Sparsification followed by quantisation of the selected values (Qsparse-local-SGD).

    Attributes:
        sparsifier: A :class:`TopK` or :class:`Threshold` codec.
        values: An :class:`FP16`, :class:`BF16`, :class:`OneBit`, :class:`SignSGD` or :class:`QSGD` codec.

    Raises:
        CodecError: For any other codec, or if ``values`` has ``segments``.

    Example:
        >>> codec = Chain(TopK(ratio=0.01), QSGD(width=4))
    """

    sparsifier: TopK | Threshold = field()
    values: Values = field()

    inside: ClassVar[Mapping[int, type[Codec]]] = {codec.id: codec for codec in get_args(Values)}

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.sparsifier, TopK | Threshold):
            raise CodecError(f"chain: {self.sparsifier.name} cannot come first; topk or threshold can")
        if not isinstance(self.values, Values):
            raise CodecError(
                f"chain: {self.values.name} cannot come second; fp16, bf16, onebit, signsgd and qsgd can"
            )

    def pair(self) -> tuple[Sparse, Codec]:
        return self.sparsifier, self.values

    def at(self, round_: int, party_id: int) -> Self:
        sparsifier = self.sparsifier.at(round_, party_id)
        values = self.values.at(round_, party_id)
        return replace(self, sparsifier=sparsifier, values=values)


@dataclass(frozen=True)
class Ternary(TernarySpec, Chained):
    """Sparse ternary compression: the top-k elements, sent as their signs and one mean magnitude.

    Attributes:
        ratio: The fraction of elements to send, in (0, 1].
        k: The number of elements to send, instead of ``ratio``.
        schedule: An optional warm-up that lowers the fraction to ``ratio`` over the first rounds.

    Raises:
        CodecError: Unless exactly one of ``ratio`` and ``k`` is given, or if ``schedule`` is used with ``k``.
    """

    inside: ClassVar[Mapping[int, type[Codec]]] = {OneBit.id: OneBit}

    def pair(self) -> tuple[Sparse, Codec]:
        return TopK(self.ratio, self.k, schedule=self.schedule), OneBit()

    def at(self, round_: int, party_id: int) -> Self:
        sparsifier = TopK(self.ratio, self.k, schedule=self.schedule).at(round_, party_id)
        return replace(self, ratio=sparsifier.ratio, schedule=None)
