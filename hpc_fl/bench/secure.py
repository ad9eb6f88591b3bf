"""``hpc-fl bench secure``: what it costs that no host sees another's update, between hosts on slow links."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from torch import Tensor

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.accuracy import Runs
from hpc_fl.bench.collectives.cases import CASES as PLAIN
from hpc_fl.bench.collectives.cases import Call, Case, Open, reducing
from hpc_fl.bench.collectives.ranks import Series, timings_of
from hpc_fl.bench.record import Record
from hpc_fl.collectives import Compressed, reduction
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import RandomK
from hpc_fl.config.load import DIGITS
from hpc_fl.netlab.lab import NetLab
from hpc_fl.privacy.encrypted_sum import EncryptedSum
from hpc_fl.privacy.psi import intersect
from hpc_fl.privacy.secure_sum import SecureSum
from hpc_fl.telemetry.ledger import Ledger

_BAR: Final = 1.3
"""Times the plain dense allreduce that a secure one may take."""
_DIGITS_N: Final = 22_602
_IDS, _IDS_SECONDS = "intersection of ids", 180.0
"""What a million on each of two ranks may take."""
_DENSE, _SECURE, _TOPK, _SPARSE = "dense", "secure", "topk 1%", "secure, 5%, 4 bits"


def _secure(**options: Any) -> Open:
    return reducing(lambda transport, ledger, _: SecureSum(transport, ledger, **options))


def _sparse(ratio: float, bits: int) -> Open:
    def make(transport: Transport, ledger: Ledger, _: int) -> Compressed:
        secure = SecureSum(transport, ledger, bits=bits)
        return reduction(transport, RandomK(ratio=ratio), ledger=ledger, dense=lambda *_: secure)

    return reducing(make)


def _elements(which: str, ratio: float, bits: int) -> tuple[str, ...]:
    return (
        f"exchange.codec={{name: randomk, ratio: {ratio}}}",
        f"exchange.secure={{elements: {which}, bits: {bits}}}",
    )


def _encrypted(scheme: str) -> Open:
    def make(transport: Transport, ledger: Ledger, _: int) -> EncryptedSum:
        adder = transport.size - 1
        encrypted = EncryptedSum(transport, ledger, adder=adder, scheme=scheme)
        encrypted.among(range(adder), range(adder))
        return encrypted

    return reducing(make)


@contextmanager
def _intersection(transport: Transport, _: Ledger, n: int) -> Iterator[Call]:
    """Of ``n`` ids on each rank, nine tenths of which the next rank has, too."""
    first = transport.rank * n // 10
    ids = [f"{number:09d}" for number in range(first, first + n)]

    def call(_: Tensor) -> None:
        if intersect(transport, ids).sum() != n - (transport.size - 1) * n // 10:
            raise RuntimeError("the intersection is wrong")

    yield call


CASES: Final[Mapping[str, Case]] = {
    _DENSE: PLAIN[_DENSE],
    _SECURE: Case(_secure()),
    "secure, 8 bits": Case(_secure(bits=8)),
    "secure, 4 bits": Case(_secure(bits=4)),
    _TOPK: PLAIN[_TOPK],
    "secure, 1%, 32 bits": Case(_sparse(0.01, 32), keeps=True),
    _SPARSE: Case(_sparse(0.05, 4), keeps=True),
    "paillier": Case(_encrypted("paillier")),
    "ckks": Case(_encrypted("ckks")),
    _IDS: Case(_intersection),
}
ENCRYPTED: Final = (_SECURE, "paillier", "ckks")
"""Measured with the parameters of the digits example, as they take long."""


LEARNING: Final[Mapping[str, tuple[str, ...]]] = {
    _TOPK: ("exchange.codec={name: topk, ratio: 0.01}",),
    "secure, 4% by norms, 8 bits": _elements("norms", 0.04, 8),
    "secure, 4% at random, 8 bits": _elements("random", 0.04, 8),
    "secure, 5% by norms, 4 bits": _elements("norms", 0.05, 4),
}
"""Settings for the digits."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    got = BenchmarkOptions("secure", options)
    parts = {"time": _times, "encryption": _encryption, "learning": _learned, "ids": _ids}
    for name in got.names("case", parts):
        yield from parts[name](got)


def _learned(got: BenchmarkOptions) -> Iterator[list[Record]]:
    """How well the digits are learned where all send the same elements."""
    runs = Runs(DIGITS, got.number("rounds"), 4, got.numbers("seeds", 0))
    training = "{executor: vmap, epochs: 2, batch_size: 16, optimizer: {lr: 0.1}}"
    usual = ("model.dropout=0", f"training={training}", "checkpoint.every=null", "max_failed_rounds=null")
    found = {name: runs.each(*usual, *settings) for name, settings in LEARNING.items()}
    for name, some in found.items():
        yield [
            runs.compared(f"digits, {name}", some, (_TOPK, found[_TOPK]), 0.5 if "norms" in name else None)
        ]


def _encryption(got: BenchmarkOptions) -> Iterator[list[Record]]:
    """Sums at a rank that has no key, beside masks; 4 ranks in shared memory."""
    series = Series(_DIGITS_N, ENCRYPTED, times=got.number("times"), warmup=1, cases=__name__)
    found = {timing.name: timing for timing in timings_of(series, 4)}
    facts, masks = {"n": _DIGITS_N, "ranks": 4}, found[_SECURE]
    for name in ENCRYPTED:
        one = found[name]
        yield [
            Record.of(name, one.seconds, _SECURE, masks.seconds, None, bytes=one.bytes, **facts),
            Record.of(f"{name}: bytes", one.bytes, _SECURE, masks.bytes, None, unit="B", **facts),
        ]


def _ids(got: BenchmarkOptions) -> Iterator[list[Record]]:
    """How long two ranks need to find the ids that both have."""
    n = got.numbers("ids", 10)[0]
    (found,) = timings_of(Series(n, (_IDS,), times=1, warmup=0, cases=__name__), 2)
    yield [Record.at_most(_IDS, found.seconds, _IDS_SECONDS, "s", n=n, ranks=2)]


def _times(got: BenchmarkOptions) -> Iterator[list[Record]]:
    n, hosts = got.numbers("n", 8)[0], got.number("hosts", 2)
    series = Series(
        n,
        tuple(name for name in CASES if name not in (*ENCRYPTED[1:], _IDS)),
        times=got.number("times"),
        warmup=2,
        cases=__name__,
    )
    with NetLab(hosts, got["rate"]) as lab:
        found = {timing.name: timing for timing in timings_of(series, lab)}
    bars, facts = {_SECURE: _BAR}, {"n": n, "ranks": hosts}
    yield [
        Record.of(name, one.seconds, _DENSE, found[_DENSE].seconds, bars.get(name), bytes=one.bytes, **facts)
        for name, one in found.items()
    ]
    sent = found[_SPARSE].bytes, found[_TOPK].bytes
    yield [Record.of(f"{_SPARSE}: bytes", sent[0], _TOPK, sent[1], 1.0, unit="B", **facts)]
