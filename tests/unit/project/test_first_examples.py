"""The README's example shows what four bits save, and the quick start's plot has a colour for each codec."""

import re
import runpy
from pathlib import Path
from types import SimpleNamespace

import hpc_fl
from hpc_fl.compression import QSGD
from hpc_fl.engine.report import canvas

ROOT = Path(__file__).resolve().parents[3]
README = (ROOT / "README.md").read_text()


def test_four_bits_send_a_seventh_of_the_bytes_of_the_readmes_model(monkeypatch):
    models = []

    def keep_model(_config, model, **_):
        models.append(model())
        return SimpleNamespace(accuracy=0.0, run_dir="", rank=0)

    monkeypatch.setattr(hpc_fl, "train", keep_model)
    exec(re.search(r"```python\n(.*?)```", README, re.DOTALL)[1], {})
    shard = sum(param.numel() for param in models[0].parameters()) // 2  # of each of two ranks
    assert QSGD(4, rounding="nearest").nbytes(shard) < 4 * shard / 7


def test_the_comparison_with_flower_names_pfl_too():
    (line,) = re.findall(r"^- .* as in Flower.*", README, re.MULTILINE)
    assert "Against pfl-research" in line


def test_the_quick_starts_plot_has_a_colour_for_each_codec_and_dashes_for_gossip(monkeypatch, tmp_path):
    figures = []
    monkeypatch.setattr(canvas, "save_figure", lambda figure, _: figures.append(figure))
    group = SimpleNamespace(curve=[(1, [0.5], 1e6, 1.0), (2, [0.9], 2e6, 2.0)], values=lambda _: [2e6])
    runs = [(exchange, codec) for exchange in ("allreduce", "gossip") for codec in ("dense", "fourbit")]
    runpy.run_path(ROOT / "scripts" / "quickstart.py")["draw"](dict.fromkeys(runs, group), tmp_path / "a.png")

    (figure,) = figures
    assert [axis.get_xlabel() for axis in figure.axes] == ["round", "sent in training [MB]"]
    styles = {line.get_label(): (line.get_color(), line.get_linestyle()) for line in figure.axes[0].lines}
    first, second, *_ = canvas.STACK
    assert styles == {
        "allreduce, dense": (first, "-"),
        "gossip, dense": (first, "--"),
        "allreduce, fourbit": (second, "-"),
        "gossip, fourbit": (second, "--"),
    }


def test_only_rank_0_prints_the_result_of_the_readmes_example(monkeypatch, capsys):
    monkeypatch.setattr(hpc_fl, "train", lambda *_, **__: SimpleNamespace(accuracy=0.0, run_dir="", rank=1))
    exec(re.search(r"```python\n(.*?)```", README, re.DOTALL)[1], {})
    assert not capsys.readouterr().out
