"""`hpc-fl doctor` compiles and runs the kernels on each GPU."""

import pytest
import standin

from hpc_fl.cluster import doctor
from hpc_fl.compression.backends.cuda import Cuda


def test_working_kernels_need_no_advice():
    pytest.importorskip("cupy", exc_type=ImportError)
    (finding,) = doctor._gpu_kernels()
    assert finding.ok, finding


def test_a_wrong_result_is_reported(monkeypatch):
    pytest.importorskip("cupy", exc_type=ImportError)
    monkeypatch.setattr(Cuda, "scatter_add", lambda *_: None)
    (finding,) = doctor._gpu_kernels()
    assert not finding.ok
    assert "topk on cuda:0 differs" in finding.found


@pytest.mark.standin
def test_missing_cupy_is_reported_with_the_install_command():
    with standin.without_cupy():
        (finding,) = doctor._gpu_kernels()
    assert "hpc_fl[gpu]" in finding.advice
