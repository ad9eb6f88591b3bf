"""``hpc-fl bench collectives --tune``: recommends a codec and a collective for a model on these ranks."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

import torch

from hpc_fl.bench import BenchmarkOptions
from hpc_fl.bench.catalog import TUNE_OPTIONS
from hpc_fl.bench.collectives.cases import transformer_shapes
from hpc_fl.bench.processes import worker
from hpc_fl.collectives.cluster_model import ClusterModel
from hpc_fl.collectives.cost import CodecChoice, Shapes, choose_codec
from hpc_fl.collectives.probe import measure_world
from hpc_fl.comm.launch.mpirun import launch
from hpc_fl.comm.launch.python import module_command
from hpc_fl.comm.launchers import sized_launch, started_by
from hpc_fl.comm.transport import Transport
from hpc_fl.config import load_config
from hpc_fl.core.telemetry.track import say
from hpc_fl.core.telemetry.units import plain_table, wide_terminal
from hpc_fl.engine import assemble
from hpc_fl.errors import ConfigError

_ADVICE: Final = "All but identity change the optimisation: see docs/communicate/compression.md"


def tune(settings: Sequence[str], ranks: int | None) -> int:
    """Measure the network and the kernels, print the recommended codec, and return the exit code.

    Args:
        settings: A configuration file and overrides that define the model, or ``n=25e6`` for a transformer of
            that many parameters.
        ranks: The number of ranks to launch, or None under mpirun or srun.

    Raises:
        ConfigError: If ``ranks`` is missing in a single process, or is given under a launcher.
    """
    if ranks is not None and (launcher := started_by()) is not None:
        raise ConfigError(f"-n: {launcher} started this process already; leave -n out")
    if sized_launch() is None:
        if ranks is None:
            raise ConfigError(
                "--tune: there is only this process: give the number of ranks with -n, or start it by mpirun "
                "or srun on the machines that are to be measured"
            )
        return launch(ranks, [*module_command(), "bench", "collectives", "--tune", *settings])

    with worker() as (transport, _):
        name, n, shapes = _model(settings, transport)
        if transport.rank == 0:
            say(f"measuring the network and the kernels of {transport.size} ranks: a few seconds")
        world = measure_world(transport)
        choice = choose_codec(world, n, shapes)
        if transport.rank == 0:
            _print(f"{name}, {n} parameters", transport.name, world, choice)
    return 0


def _model(settings: Sequence[str], transport: Transport) -> tuple[str, int, Shapes]:
    """Return the name, parameter count and tensor shapes of the model that ``settings`` describe."""
    files = [word for word in settings if "=" not in word]
    if not files:
        given = dict(word.split("=", 1) for word in settings)
        n = BenchmarkOptions("collectives --tune", given, TUNE_OPTIONS).number("n")
        return "transformer", n, transformer_shapes(n)
    if len(files) > 1:
        raise ConfigError(f"--tune: {files[1]!r}: give only one configuration file")
    config = load_config(Path(files[0]), [word for word in settings if "=" in word])
    dataset = assemble.make_dataset(config)
    model, _ = assemble.make_model(config, dataset, transport, torch.device("cpu"), None)
    return f"model of {files[0]}", model.trainable, tuple(segment.shape for segment in model.segments)


def _print(model: str, transport_name: str, world: ClusterModel, choice: CodecChoice) -> None:
    console = wide_terminal()
    link = world.link
    console.print(
        f"{model}; {world.ranks} ranks, {transport_name}: latency {link.latency * 1e6:.3g} us, "
        f"{8 * link.bandwidth / 1e9:.3g} Gbit/s each way",
        soft_wrap=True,
    )

    dense = choice.forecasts[0]
    rows = []
    for forecast in choice.forecasts:
        candidate = forecast.candidate
        kernel = world.kernels[candidate.codec]
        options = [f"{key}={value}" for key, value in candidate.options.items()]
        row = {
            "codec": " ".join([candidate.codec, *options]),
            "collective": candidate.collective,
            "encode": f"{kernel.encode * 1e9:.2f} ns",
            "decode": f"{kernel.decode * 1e9:.2f} ns",
            "bytes": f"{forecast.work.nbytes / 1e6:.3f} MB",
            "computing": f"{forecast.work.computing * 1e3:.2f} ms",
            "predicted": f"{forecast.seconds * 1e3:.2f} ms",
            "over dense": f"x {dense.seconds / forecast.seconds:.2f}" if forecast.seconds else "",
            "break-even": "" if forecast is dense else f"{forecast.break_even * 8e-9:.3g} Gbit/s",
        }
        rows.append(row)

    table = plain_table(*rows[0], words=2)
    for row in rows:
        table.add_row(*row.values())
    console.print(table)
    console.print(f"use {choice.why}", soft_wrap=True)
    console.print(_ADVICE, soft_wrap=True)
