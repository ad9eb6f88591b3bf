"""The kernels on a buffer that is split across devices, with the results of the unsplit buffer.

Buffer-sized arguments are :class:`TensorArray` objects, and their elements are processed on their own
devices. All other arguments are NumPy arrays: a device receives or produces only its share of them.

A *span* is the part of a buffer on one device. A *run* is a range of whole blocks that one kernel call
processes on one device. ``run.blocks(size, width)`` is its range in an array with ``width`` entries for every
``size`` elements, so ``run.blocks(8)`` selects its bytes of sign bits.

The arguments have the names of :class:`Backend`, which has the formulas: ``g`` is an update, ``e`` its
error-feedback residual, and ``c`` the next residual.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from typing import Any, Final, NamedTuple, cast

import numpy as np
import torch

from hpc_fl.compression.backends.backend import SIGNATURES, Backend, host_array
from hpc_fl.compression.backends.chunks import code_bytes, selected_count
from hpc_fl.compression.backends.device import download, upload
from hpc_fl.compression.backends.fixed_point import BLOCK, blocks_of
from hpc_fl.compression.backends.gpu import check_streams
from hpc_fl.compression.backends.multidevice_blocks import Run, runs_of
from hpc_fl.compression.backends.refusal import Refusal
from hpc_fl.compression.backends.signature import Array
from hpc_fl.compression.backends.sparse import check_bounds, check_indices
from hpc_fl.compression.backends.tensor_array import TensorArray, split_indices
from hpc_fl.compression.nearest_blocks import ROTATED_BLOCK, SIGN_BLOCK, nearest_block

BackendOn = Callable[[torch.device], Backend]
Output = Callable[[Run, Array], Array]
"""Given a run and a host array, returns the array on the run's device that a kernel writes in its place."""

_HOST: Final = torch.device("cpu")
_SPARE_CANDIDATES: Final = 16
_QUOTA_GROWTH: Final = 4


class _Candidates(NamedTuple):
    """The largest elements of one run, on the host. The indices count from the run's start."""

    indices: Array
    values: Array


class MultiDeviceBackend(Backend):
    """The backend of a :class:`TensorArray`.

    Results are bitwise identical to those of one device, except that a mean magnitude over several spans is
    summed in another order. Errors are raised by the call itself, as on the CPU.

    Args:
        backend_on: Returns the backend of a single device.
    """

    name = "multi-device"

    def __init__(self, backend_on: BackendOn) -> None:
        self._backend_on = backend_on
        self._by_span = _SpanKernels(backend_on)
        for name in SIGNATURES:
            setattr(self, name, partial(self._call, name))

    def check(self) -> None:
        check_streams()  # A part of a split buffer may have gone to its GPU's own backend.

    def _call(self, name: str, /, *given: Any, **named: Any) -> Any:
        arguments = list(SIGNATURES[name].check(_as_kernel_array, given, named))
        is_split = any(isinstance(argument, TensorArray) for argument in arguments)
        kernels = self._by_span if is_split else self._backend_on(_HOST)
        return getattr(kernels, name)(*arguments)


def _as_kernel_array(x: Any) -> Array | None:
    return x if isinstance(x, TensorArray) else host_array(x)


class _SpanKernels:
    """The kernels that have buffer-sized arguments. :class:`Backend` defines what each one computes."""

    def __init__(self, backend_on: BackendOn) -> None:
        self._backend_on = backend_on

    @contextmanager
    def _outputs(self) -> Iterator[Output]:
        """Collect device outputs. They are checked and downloaded at the end, so devices work in parallel."""
        downloads: list[tuple[Array, Array]] = []
        backends: set[Backend] = set()

        def output(run: Run, host: Array) -> Array:
            backend = self._backend_on(run.device)
            backends.add(backend)
            on_device = backend.empty(host.size, host.dtype.name)
            downloads.append((host, on_device))
            return on_device

        try:
            yield output
        finally:
            # If a CPU span has raised, an error noted by a GPU must not be left for the next call.
            for backend in backends:
                backend.check()
        for (host, _), result in zip(downloads, download([array for _, array in downloads]), strict=True):
            host[:] = result

    def add_topk(self, g: Array, e: Array, c: Array, indices: Array, values: Array, _hint: Array) -> float:
        if c is None:
            return self._select(g, e, indices, values)
        # Selection may read its input several times, and c may share the memory of g.
        if e is None:
            c.tensor.copy_(g.tensor)
        else:
            torch.add(g.tensor, e.tensor, out=c.tensor)
        smallest_selected = self._select(c, None, indices, values)
        # Subtracting the selected values leaves zeros in their places.
        self.scatter_add(indices, values, -1.0, c)
        return smallest_selected

    def _select(self, g: Array, e: Array, indices: Array, values: Array) -> float:
        """Find the exact global top-k among candidates that each span selects on its own device.

        Taking k candidates from every span would download the whole buffer when spans are short. A span
        therefore starts with twice its proportional share. If one of its candidates loses, none of its other
        elements can win. If all of them win, the span is asked again for more.
        """
        runs = runs_of(g)
        k = indices.size
        quotas = {run: 2 * k * len(run) // g.size + _SPARE_CANDIDATES for run in runs}
        candidates: dict[Run, _Candidates] = {}
        winners = np.empty(k, np.int32)
        smallest_selected = float("inf")
        while quotas:
            with self._outputs() as output:
                for run, quota in quotas.items():
                    count = min(quota, k, len(run))
                    candidates[run] = _Candidates(np.empty(count, np.int32), np.empty(count, np.float32))
                    run_indices, run_values = (output(run, array) for array in candidates[run])
                    self._backend_on(run.device).add_topk(
                        run.read(g), run.read(e), None, run_indices, run_values, 0.0
                    )

            # The pool is in index order, so ties still go to the lower index.
            pool = np.concatenate([candidates[run].values for run in runs])
            smallest_selected = self._backend_on(_HOST).add_topk(pool, None, None, winners, values, 0.0)
            indices[:] = np.concatenate([candidates[run].indices + run.start for run in runs])[winners]

            # A run is asked again if all its candidates have won, and it has more to offer.
            wins_per_run = np.diff(np.searchsorted(indices, [0, *(run.stop for run in runs)])).tolist()
            quotas = {
                run: _QUOTA_GROWTH * count
                for run, count in zip(runs, wins_per_run, strict=True)
                if count == len(candidates[run].indices) < min(k, len(run))
            }
        return smallest_selected

    def add_threshold(self, g: Array, e: Array, c: Array, tau: float, indices: Array, values: Array) -> int:
        count = 0
        for run in runs_of(g):
            backend = self._backend_on(run.device)
            run_indices = backend.empty(len(run), "int32")
            run_values = backend.empty(len(run), "float32")
            with run.write(c) as target:
                k = backend.add_threshold(run.read(g), run.read(e), target, tau, run_indices, run_values)
            run_indices, run_values = download([run_indices[:k], run_values[:k]])
            indices[count : count + k] = run_indices + run.start
            values[count : count + k] = run_values
            count += k
        return count

    def scatter_add(self, indices: Array, values: Array, weight: float, out: Array) -> None:
        check_indices(indices, out.size)
        if not np.isfinite(values).all():
            raise Refusal.SPARSE_VALUE()
        for part, entries, local_indices in split_indices(out.tensor, indices):
            part_indices, part_values = upload([local_indices, values[entries]], part)
            self._backend_on(part.device).scatter_add(part_indices, part_values, weight, part)

    def write_sparse(self, indices: Array, values: Array, starts: Array, out: Array) -> None:
        check_bounds(starts, indices.size)
        out.fill(0)
        for start, stop in pairwise(starts):
            self.scatter_add(indices[start:stop], values[start:stop], 1.0, out)

    def add_sign(self, g: Array, *rest: Array) -> None:
        self.add_sign_sum(g, 1.0, None, None, *rest)

    def add_sign_sum(self, g: Array, weight: float, rows: Array, steps: Array, *rest: Array) -> None:
        e, e_scales, c, bounds, bits, scales = rest
        partial_means = []
        with self._outputs() as output:
            # Each run encodes its own sign bits, and returns the mean magnitude of its part of each segment.
            for run, segments, local_bounds in _segmented_runs(g, bounds, block=8):
                means = np.empty(len(local_bounds) - 1, np.float32)
                partial_means.append((segments, np.diff(local_bounds), means))
                (run_bounds,) = upload([local_bounds], run.device)
                old_scales = None if e_scales is None else upload([e_scales[segments]], run.device)[0]
                outputs = output(run, bits[run.blocks(8)]), output(run, means)

                backend = self._backend_on(run.device)
                encode = partial(backend.add_sign, run.read(g))
                if rows is not None:  # add_sign passes None, because it has no payloads to add.
                    parts = [rows[:, run.blocks(8)].ravel(), steps[:, segments].ravel()]
                    terms = (part.reshape(len(rows), -1) for part in upload(parts, run.device))
                    encode = partial(backend.add_sign_sum, run.read(g), weight, *terms)
                with run.write(c) as target:
                    encode(run.read(e), old_scales, target, run_bounds, *outputs)

        # A segment may lie in several runs, whose means are weighted by their lengths.
        sums = np.zeros(scales.size, np.float64)
        for segments, lengths, means in partial_means:
            sums[segments] += lengths * means
        scales[:] = sums / np.maximum(np.diff(bounds), 1)

    def sign_residual(self, c: Array, bounds: Array, scales: Array, out: Array) -> None:
        for run, segments, local_bounds in _segmented_runs(c, bounds, block=1):
            run_bounds, run_scales = upload([local_bounds, scales[segments]], run.device)
            with run.write(out) as target:
                self._backend_on(run.device).sign_residual(run.read(c), run_bounds, run_scales, target)

    def add_signs(self, bits: Array, bounds: Array, scales: Array, weight: float, out: Array) -> None:
        for run, segments, local_bounds in _segmented_runs(out, bounds, block=8):
            parts = [bits[run.blocks(8)], local_bounds, scales[segments]]
            run_bits, run_bounds, run_scales = upload(parts, run.device)
            with run.write(out) as target:
                self._backend_on(run.device).add_signs(run_bits, run_bounds, run_scales, weight, target)

    def write_signs(self, bits: Array, bounds: Array, scales: Array, out: Array) -> None:
        check_bounds(bounds, out.size)
        out.fill(0)
        self.add_signs(bits, bounds, scales, 1.0, out)

    def add_quantize(
        self, g: Array, e: Array, c: Array, width: int, block: int, key: int, codes: Array, scales: Array
    ) -> None:
        with self._outputs() as output:
            for run in runs_of(g, block):
                outputs = output(run, codes[run.blocks(8, width)]), output(run, scales[run.blocks(block)])
                options = width, block, _key_at_offset(key, run.start)
                with run.write(c) as target:
                    self._backend_on(run.device).add_quantize(
                        run.read(g), run.read(e), target, *options, *outputs
                    )

    def add_dequantized(
        self, codes: Array, scales: Array, width: int, block: int, weight: float, out: Array
    ) -> None:
        for run in runs_of(out, block):
            parts = [codes[run.blocks(8, width)], scales[run.blocks(block)]]
            run_codes, run_scales = upload(parts, run.device)
            with run.write(out) as target:
                self._backend_on(run.device).add_dequantized(
                    run_codes, run_scales, width, block, weight, target
                )

    def add_rounded(
        self, g: Array, e: Array, residual: Array, width: int, codes: Array, scales: Array, *form: int
    ) -> None:
        with self._outputs() as output:
            for run, code_range, scale_range in _rounded_runs(g, width):
                outputs = output(run, codes[code_range]), output(run, scales[scale_range])
                with run.write(residual) as target:
                    inputs = run.read(g), run.read(e)
                    self._backend_on(run.device).add_rounded(*inputs, target, width, *outputs, *form)

    def sum_rounded(self, rows: Array, scales: Array, shares: Array, width: int, *rest: Any) -> None:
        factor, base, weight, out, key = rest
        # A share of 1 changes no bit, and is uploaded together with the codes.
        if shares is None:
            shares = np.ones(len(rows), np.float32)
        for run, code_range, scale_range in _rounded_runs(out, width):
            parts = [np.ascontiguousarray(part) for part in (rows[:, code_range], scales[:, scale_range])]
            arguments = *upload([*parts, shares], run.device), width, factor, run.read(base), weight
            with run.write(out) as target:
                self._backend_on(run.device).sum_rounded(*cast(Any, [*arguments, target, key]))

    def encode_difference(
        self, x: Array, public: Array, residual: Array, bits: Array, *by_block: Array
    ) -> None:
        with self._outputs() as output:
            for run in runs_of(x, SIGN_BLOCK):
                sums = (output(run, array[run.blocks(SIGN_BLOCK)]) for array in by_block)
                inputs = map(run.read, (x, public, residual))
                self._backend_on(run.device).encode_difference(
                    *[*inputs, output(run, bits[run.blocks(8)]), *sums]
                )

    def mix_lookahead(
        self,
        rows: Array,
        scales: Array,
        sources: Array,
        weights: Array,
        step: float,
        gain: float,
        in_model: float,
        kept: float,
        *buffers: Array,
    ) -> None:
        coefficients = step, gain, in_model, kept
        for run in runs_of(buffers[0], SIGN_BLOCK):
            # Only the rows of the sources are uploaded, so these are numbered 0, 1, ... on the device.
            source_parts = rows[sources, run.blocks(8)], scales[sources, run.blocks(SIGN_BLOCK)]
            payloads = upload([*source_parts, np.arange(len(sources), dtype=np.int32), weights], run.device)
            with ExitStack() as written:
                targets = [written.enter_context(run.write(buffer)) for buffer in buffers]
                self._backend_on(run.device).mix_lookahead(*cast(Any, [*payloads, *coefficients, *targets]))

    def store_difference(self, x: Array, public: Array, residual: Array, squares: Array) -> None:
        with self._outputs() as output:
            for run in runs_of(x, SIGN_BLOCK):
                sums = output(run, squares[run.blocks(SIGN_BLOCK)])
                with run.write(residual) as target:
                    self._backend_on(run.device).store_difference(run.read(x), run.read(public), target, sums)

    def mix_sparse(
        self,
        indices: Array,
        values: Array,
        starts: Array,
        stops: Array,
        weights: Array,
        flips: Array,
        weight: float,
        step: float,
        gain: float,
        in_model: float,
        kept: float,
        *buffers: Array,
    ) -> None:
        coefficients = weight, step, gain, in_model, kept
        for run in runs_of(buffers[0], ROTATED_BLOCK):
            # Cut each sparse term down to its entries inside this run.
            bounds = np.array([run.start, run.stop], np.int32)
            terms = map(slice, starts, stops)
            inside = [slice(*(term.start + indices[term].searchsorted(bounds))) for term in terms]
            run_indices, run_values = (
                np.concatenate([whole[part] for part in inside]) for whole in (indices, values)
            )
            edges = np.cumsum([0, *(part.stop - part.start for part in inside)])

            payloads = upload(
                [run_indices - bounds[0], run_values, edges[:-1], edges[1:], weights], run.device
            )
            run_flips = None if flips is None else upload([flips], run.device)[0]
            with ExitStack() as written:
                targets = [written.enter_context(run.write(buffer)) for buffer in buffers]
                self._backend_on(run.device).mix_sparse(
                    *cast(Any, [*payloads, run_flips, *coefficients, *targets])
                )

    def rotate_blocks(self, x: Array, flips: Array, inverse: int, out: Array) -> None:
        for run in runs_of(x, ROTATED_BLOCK):
            with run.write(out) as target:
                self._backend_on(run.device).rotate_blocks(
                    run.read(x), upload([flips], run.device)[0], inverse, target
                )

    def block_exponents(self, x: Array, exponents: Array) -> None:
        with self._outputs() as output:
            for run in runs_of(x, BLOCK):
                self._backend_on(run.device).block_exponents(
                    run.read(x), output(run, exponents[run.blocks(BLOCK)])
                )

    def encode_fixed(
        self,
        x: Array,
        first: int,
        exponents: Array,
        scales: Array,
        largest: int,
        key: int,
        shift: int,
        words: Array,
    ) -> None:
        form = largest, key, shift
        for run in runs_of(x):
            blocks = blocks_of(first % BLOCK + run.start, len(run))
            part = words[run.start : run.stop]
            *scaling, run_words = upload([exponents[blocks], scales, part], run.device)
            self._backend_on(run.device).encode_fixed(
                run.read(x), first + run.start, *[*scaling, *form, run_words]
            )
            part[:] = download([run_words])[0]

    def decode_fixed(
        self,
        words: Array,
        first: int,
        exponents: Array,
        scales: Array,
        offset: int,
        shift: int,
        width: int,
        out: Array,
    ) -> None:
        form = offset, shift, width
        for run in runs_of(out):
            blocks = blocks_of(first % BLOCK + run.start, len(run))
            part = words[run.start : run.stop]
            *scaling, run_words = upload([exponents[blocks], scales, part], run.device)
            with run.write(out) as target:
                self._backend_on(run.device).decode_fixed(
                    run_words, first + run.start, *cast(Any, [*scaling, *form, target])
                )

    def write_dequantized(self, codes: Array, scales: Array, width: int, block: int, out: Array) -> None:
        out.fill(0)
        self.add_dequantized(codes, scales, width, block, 1.0, out)

    def scale_add(self, x: Array, weight: float, y: Array, out: Array, streams: int) -> int:
        finite = 1
        for run in runs_of(x):
            with run.write(out) as target:
                finite &= self._backend_on(run.device).scale_add(
                    run.read(x), weight, run.read(y), target, streams
                )
        return finite

    def to_halves(self, x: Array, weight: float, y: Array, bf16: int, out: Array, rounded: Array) -> None:
        with self._outputs() as output:
            for run in runs_of(x):
                term = None if y is None else upload([y[run.blocks(1)]], run.device)[0]
                halves = output(run, out[run.blocks(1)])
                with run.write(rounded) as target:
                    self._backend_on(run.device).to_halves(run.read(x), weight, term, bf16, halves, target)

    def from_halves(self, x: Array, bf16: int, out: Array, streams: int) -> None:
        for run in runs_of(out):
            (halves,) = upload([x[run.blocks(1)]], run.device)
            with run.write(out) as target:
                self._backend_on(run.device).from_halves(halves, bf16, target, streams)

    def add_chunks(
        self, g: Array, e: Array, c: Array, size: int, keep: int, bits: int, *results: Array
    ) -> None:
        codes, scales, steps = results
        form = (size, keep, bits)
        with self._outputs() as output:
            for run in runs_of(g, size):
                # keep is a multiple of 8, so the codes of every chunk start on a byte.
                first_byte = code_bytes(run.start, *form)
                stop_byte = code_bytes(run.stop, *form)
                first_step = selected_count(run.start, size, keep)
                stop_step = selected_count(run.stop, size, keep)
                outputs = (
                    output(run, codes[first_byte:stop_byte]),
                    output(run, scales[run.blocks(size)]),
                    output(run, steps[first_step:stop_step]),
                )
                with run.write(c) as target:
                    self._backend_on(run.device).add_chunks(run.read(g), run.read(e), target, *form, *outputs)


def overlapping_segments(bounds: Array, start: int, stop: int) -> tuple[slice, Array]:
    """Return the segments that overlap a non-empty element range, and their bounds relative to the range."""
    first = int(np.searchsorted(bounds, start, "right")) - 1
    last = int(np.searchsorted(bounds, stop))
    return slice(first, last), np.clip(bounds[first : last + 1], start, stop) - start


def _segmented_runs(array: TensorArray, bounds: Array, block: int) -> Iterator[tuple[Run, slice, Array]]:
    """Yield each run, the range of the segments that it overlaps, and their bounds relative to the run."""
    check_bounds(bounds, array.size)
    for run in runs_of(array, block):
        yield run, *overlapping_segments(bounds, run.start, run.stop)


def _rounded_runs(array: TensorArray, width: int) -> Iterator[tuple[Run, slice, slice]]:
    """Yield each run of whole blocks of nearest rounding, with its ranges of the codes and of the scales."""
    block = nearest_block(width)
    for run in runs_of(array, block):
        yield run, run.blocks(block, block // 8 * width), run.blocks(block)


def _key_at_offset(key: int, start: int) -> int:
    """Return the key whose random stream is that of ``key`` from the even position ``start`` on.

    :func:`.bits.uniform` adds the index of a pair of elements to the key's lower 32 bits.
    """
    upper_half = key >> 32 << 32
    lower_half = (key + start // 2) & 0xFFFFFFFF
    return upper_half | lower_half
