"""``benchmarks.secure``: the cost of secure aggregation and of private set intersection."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from torch import Tensor

from benchmarks import BenchmarkOptions
from benchmarks.accuracy import Runs
from hpc_fl.bench.collectives.cases import CASES as PLAIN
from hpc_fl.bench.collectives.cases import Call, Case, Open, reducing
from hpc_fl.bench.collectives.ranks import Series, timings_of
from hpc_fl.bench.record import Record
from hpc_fl.cluster.netlab.lab import NetLab
from hpc_fl.collectives import Compressed, reduction
from hpc_fl.comm.transport import Transport
from hpc_fl.compression import RandomK
from hpc_fl.config.load import DIGITS
from hpc_fl.core.telemetry.ledger import Ledger
from hpc_fl.privacy.encrypted_sum import EncryptedSum
from hpc_fl.privacy.psi import intersect
from hpc_fl.privacy.secure_sum import SecureSum

_DIGITS_N: Final = 22_602
_IDS, _IDS_SECONDS = "intersection of ids", 180.0
"""The case's name, and its target for a million ids on each of two ranks."""
_DENSE = "dense"
_SECURE = "secure"
_TOPK = "topk 1%"
_SPARSE = "secure, 5%, 4 bits"
_EIGHT_BITS: Final = "secure, 8 bits"
_TARGETS: Final = {_SECURE: 1.2, _EIGHT_BITS: 0.6}
"""The largest acceptable ratios of secure aggregation's time to a plain dense allreduce's."""


def _secure(**options: Any) -> Open:
    return reducing(lambda transport, ledger, _: SecureSum(transport, ledger, **options))


def _sparse(ratio: float, bits: int) -> Open:
    def make(transport: Transport, ledger: Ledger, _: int) -> Compressed:
        secure = SecureSum(transport, ledger, bits=bits)
        return reduction(transport, RandomK(ratio=ratio), ledger=ledger, dense=lambda *_: secure)

    return reducing(make)


def _sparse_settings(which: str, ratio: float, bits: int) -> tuple[str, ...]:
    return (
        f"exchange.codec={{name: randomk, ratio: {ratio}}}",
        f"exchange.secure={{elements: {which}, bits: {bits}}}",
    )


def _encrypted(scheme: str) -> Open:
    def make(transport: Transport, ledger: Ledger, _: int) -> EncryptedSum:
        # The last rank is the server that adds the ciphertexts, and all others contribute.
        adder = transport.size - 1
        encrypted = EncryptedSum(transport, ledger, adder=adder, scheme=scheme)
        encrypted.among(range(adder), range(adder))
        return encrypted

    return reducing(make)


@contextmanager
def _intersection(transport: Transport, _: Ledger, n: int) -> Iterator[Call]:
    """Open a private set intersection of ``n`` ids per rank, 90% of which the next rank shares."""
    first = transport.rank * n // 10
    ids = [f"{number:09d}" for number in range(first, first + n)]

    def call(_: Tensor) -> None:
        if intersect(transport, ids).sum() != n - (transport.size - 1) * n // 10:
            raise RuntimeError("the intersection is wrong")

    yield call


CASES: Final[Mapping[str, Case]] = {
    _DENSE: PLAIN[_DENSE],
    _SECURE: Case(_secure()),
    _EIGHT_BITS: Case(_secure(bits=8)),
    "secure, 4 bits": Case(_secure(bits=4)),
    _TOPK: PLAIN[_TOPK],
    "secure, 1%, 32 bits": Case(_sparse(0.01, 32), has_residual=True),
    _SPARSE: Case(_sparse(0.05, 4), has_residual=True),
    "paillier": Case(_encrypted("paillier")),
    "ckks": Case(_encrypted("ckks")),
    _IDS: Case(_intersection),
}
ENCRYPTED: Final = (_SECURE, "paillier", "ckks")
"""The cases that are timed at the size of the digits model, because encryption is slow."""


LEARNING: Final[Mapping[str, tuple[str, ...]]] = {
    _TOPK: ("exchange.codec={name: topk, ratio: 0.01}",),
    "secure, 4% by norms, 8 bits": _sparse_settings("norms", 0.04, 8),
    "secure, 4% at random, 8 bits": _sparse_settings("random", 0.04, 8),
    "secure, 5% by norms, 4 bits": _sparse_settings("norms", 0.05, 4),
}
"""The settings whose accuracy on the digits is compared."""


def run(options: dict[str, str]) -> Iterator[list[Record]]:
    """Yield the records of the selected cases."""
    opts = BenchmarkOptions("secure", options)
    parts = {"time": _times, "encryption": _encryption, "learning": _accuracy, "ids": _ids}
    for name in opts.names("case", parts):
        yield from parts[name](opts)


def _accuracy(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Compare the accuracy of sparse secure aggregation on the digits with that of plain top-k."""
    runs = Runs(DIGITS, opts.number("rounds"), ranks=4, seeds=opts.numbers("seeds", 0))
    training = "{executor: vmap, epochs: 2, batch_size: 16, optimizer: {lr: 0.1}}"
    common = ("model.dropout=0", f"training={training}", "checkpoint.every=null", "max_failed_rounds=null")
    results = {name: runs.each(*common, *settings) for name, settings in LEARNING.items()}
    for name, case_results in results.items():
        margin = 0.5 if "norms" in name else None
        yield [runs.compared(f"digits, {name}", case_results, (_TOPK, results[_TOPK]), margin)]


def _encryption(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Compare homomorphic aggregation with masking, on 4 ranks in shared memory."""
    series = Series(_DIGITS_N, ENCRYPTED, times=opts.number("times"), warmup=1, cases=__name__)
    results = {timing.name: timing for timing in timings_of(series, 4)}
    fields = {"n": _DIGITS_N, "ranks": 4}
    masks = results[_SECURE]
    for name in ENCRYPTED:
        timing = results[name]
        yield [
            Record.of(name, timing.seconds, _SECURE, masks.seconds, None, bytes=timing.bytes, **fields),
            Record.of(f"{name}: bytes", timing.bytes, _SECURE, masks.bytes, None, unit="B", **fields),
        ]


def _ids(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Time a private set intersection between two ranks."""
    n = opts.numbers("ids", 10)[0]
    (timing,) = timings_of(Series(n, (_IDS,), times=1, warmup=0, cases=__name__), 2)
    yield [Record.at_most(_IDS, timing.seconds, _IDS_SECONDS, "s", n=n, ranks=2)]


def _times(opts: BenchmarkOptions) -> Iterator[list[Record]]:
    """Time dense and sparse secure aggregation on the virtual cluster."""
    n = opts.numbers("n", 8)[0]
    hosts = opts.number("hosts", 2)
    series = Series(
        n,
        tuple(name for name in CASES if name not in (*ENCRYPTED[1:], _IDS)),
        times=opts.number("times"),
        warmup=2,
        cases=__name__,
    )
    with NetLab(hosts, opts["rate"]) as lab:
        results = {timing.name: timing for timing in timings_of(series, lab)}

    fields = {"n": n, "ranks": hosts}
    dense = results[_DENSE]
    yield [
        Record.of(
            name, timing.seconds, _DENSE, dense.seconds, _TARGETS.get(name), bytes=timing.bytes, **fields
        )
        for name, timing in results.items()
    ]
    sparse_bytes = results[_SPARSE].bytes
    topk_bytes = results[_TOPK].bytes
    yield [Record.of(f"{_SPARSE}: bytes", sparse_bytes, _TOPK, topk_bytes, 1.0, unit="B", **fields)]
