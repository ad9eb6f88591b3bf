"""The choice of a method for a share of the bytes, and for a saved state."""

import pytest
import torch

from hpc_fl.compression import QSGD, Chunks, OneBit
from hpc_fl.errors import CheckpointError, CodecError
from hpc_fl.optimizers.method import DEFAULT_RATIO, Method
from hpc_fl.optimizers.upgrade import upgrade_method


def loaded(saved, ratio):
    return Method.resumed(upgrade_method(saved, ratio), ratio)


@pytest.mark.parametrize("ratio", [0.01, 1 / 77, 0.02, 1 / 26, 1 / 25, 0.05, 1 / 15, 0.1, 1 / 7.5, 0.26, 1])
def test_a_method_stays_within_its_share_of_the_bytes_and_uses_most_of_a_small_one(ratio):
    x = torch.randn(100_003, generator=torch.Generator().manual_seed(0))
    assert 0.6 * min(ratio, 0.1) < Method.within(ratio).codec.encode(x).nbytes / x.nbytes <= ratio


@pytest.mark.parametrize(
    ("ratio", "width"), [(1, 8), (0.26, 8), (0.25, 4), (DEFAULT_RATIO, 4), (1 / 7.6, 2), (1 / 15, 2)]
)
def test_the_widest_quantiser_that_fits_is_chosen_and_corrects_nothing(ratio, width):
    assert Method.within(ratio) == Method(QSGD(width, rounding="adaptive" if width > 2 else "nearest"))


@pytest.mark.parametrize(
    ("ratio", "saved"),
    [
        (0.05, "OneBit(segments=None, block=64)"),
        (0.05, "Method(codec=OneBit(segments=None, block=64), decay=1.0, lookahead=3.0, small_share=0.0)"),
        (
            0.02,
            "Method(codec=Chunks(size=512, keep=32, bits=1), decay=0.9, lookahead=5.0, "
            "small_share=0.008353960396039604)",
        ),
        (
            0.05,
            '{"codec": {"segments": null, "block": 64}, "decay": 1.0, "lookahead": 3.0, "small_share": 0.0, '
            '"as_released": true, "follows_optimizer": false, "name": "onebit"}',
        ),
    ],
)
def test_a_released_state_keeps_its_method_also_when_saved_again(ratio, saved):
    method = loaded(saved, DEFAULT_RATIO)
    assert method == Method.within(ratio) == loaded(method.saved(), ratio)


@pytest.mark.parametrize("ratio", [0, 0.009, 20, float("nan"), "0.05"])
def test_a_ratio_out_of_range_is_named(ratio):
    with pytest.raises(CodecError, match=r"ratio: got .* from 0\.01 to 1"):
        Method.within(ratio)


@pytest.mark.parametrize("before", [0.01, 0.02, 0.04, 0.05, 1 / 15, DEFAULT_RATIO, 1])
@pytest.mark.parametrize("now", [0.02, 0.05, DEFAULT_RATIO])
def test_a_saved_method_is_kept_if_it_fits(before, now):
    assert loaded(repr(Method.within(before)), now) == Method.within(min(before, now))


def test_a_saved_codec_stands_for_its_method():
    assert loaded(repr(OneBit(block=32)), 0.1) == Method(OneBit(block=32), 1.0, 3.0)
    assert loaded(repr(Chunks(512, 32, 1)), 0.02).small_share == Method.within(0.02).small_share
    assert 0 < loaded(repr(Chunks(512, 32, 1)), 0.1).small_share <= Method.within(0.02).small_share
    assert loaded(repr(QSGD(4)), 0.1) == Method.within(0.1)


@pytest.mark.parametrize("ratio", [1, DEFAULT_RATIO, 1 / 15, 0.05, 0.02, 0.01])
def test_a_method_is_recovered_from_its_fields_as_from_its_repr(ratio):
    for method in (Method.within(ratio), Method.within(ratio).evenly_spaced()):
        assert Method.resumed(method.saved(), 1) == method == loaded(repr(method), 1)
        assert repr(method.codec) not in method.saved()
    with pytest.raises(CheckpointError, match="damaged"):
        Method.resumed(method.saved()[:-9], 1)
