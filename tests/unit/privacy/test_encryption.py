"""Homomorphic aggregation."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from laws.training_laws import config, params_of, run
from support.features import CKKS, needs_tenseal

from hpc_fl.comm.threads.transport import run_ranks
from hpc_fl.comm.transport import Transport
from hpc_fl.core.telemetry import Ledger
from hpc_fl.errors import ConfigError, PrivacyError
from hpc_fl.privacy.encrypted_sum import EncryptedSum
from hpc_fl.privacy.fixed_point import FixedPoint, exponents_of
from hpc_fl.privacy.homomorphic import SCHEMES, Paillier


@pytest.fixture
def _short_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use short Paillier keys, which give the same results and are fast to generate."""
    monkeypatch.setattr(Paillier, "usual_bits", 512)


@pytest.mark.usefixtures("_short_keys")
@pytest.mark.parametrize("name", [CKKS if name == "ckks" else name for name in SCHEMES])
@pytest.mark.parametrize("n", [1, 255, 5000])
def test_ciphertexts_add_with_the_public_key_alone(name: str, n: int) -> None:
    whole = SCHEMES[name].make()
    public = type(whole).of(whole.halves()[0])
    rows = np.random.default_rng(n).standard_normal((3, n)).astype(np.float32)
    exponents = np.max([exponents_of(row) for row in rows], 0)
    integers = FixedPoint(32, 3)
    messages = [whole.encrypt(rows[0], exponents, integers), public.encrypt(rows[1], exponents, integers)]
    messages.append(whole.encrypt(rows[2], exponents, integers))
    total = public.add(public.add(messages[0], messages[1]), messages[2])
    found = np.empty(n, np.float32)
    whole.decrypt(total, exponents, integers, 3, found)
    np.testing.assert_allclose(found, rows.sum(0), atol=2e-6)
    assert messages[0] != whole.encrypt(rows[0], exponents, integers)


@pytest.mark.usefixtures("_short_keys")
@pytest.mark.parametrize("by", SCHEMES)
def test_an_encrypted_run_equals_the_plain_run(by: str, tmp_path: Path) -> None:
    def rank(transport: Transport) -> list[torch.Tensor]:
        secure: dict[str, Any] = {"exchange": {"secure": {"by": by}}, "comm": {"servers": 1}}
        return [
            params_of(run(transport, tmp_path / "plain", comm={"servers": 1}, rounds=2)),
            params_of(run(transport, tmp_path / "encrypted", rounds=2, **secure)),
        ]

    found = run_ranks(4, rank)
    for plain, encrypted in found:
        torch.testing.assert_close(plain, encrypted, rtol=1e-4, atol=1e-5)
        assert torch.equal(encrypted, found[0][1])


@needs_tenseal
def test_the_adding_rank_must_not_contribute() -> None:
    def rank(transport: Transport) -> None:
        EncryptedSum(transport, Ledger(), adder=1, scheme="ckks").among([0, 1], [0, 1])

    with pytest.raises(PrivacyError, match="parties of its own"):
        run_ranks(2, rank)
    with pytest.raises(ConfigError, match="Use 1 and 32"):
        config(exchange={"secure": {"by": "paillier", "bits": 8}}, comm={"servers": 1})
