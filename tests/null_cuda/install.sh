#!/usr/bin/env bash
# Usage: install.sh DIR   Puts a CUDA build of torch, CuPy and the null runtime in DIR, for run.sh.
# It needs x86-64 Linux, g++, Python.h and the project's environment, which it leaves unchanged. All comes from PyPI,
# and takes 4.2 GB. A second call only compiles the runtime again.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd) cupy=14.2.0
mkdir -p "$1" && cd "$1"
cuda=$PWD/site/nvidia/cu13
if [[ ! -e installed ]]; then
    python -m pip install --quiet --no-deps --no-compile --no-cache-dir --upgrade --target site \
        torch==2.14.1 cupy-cuda13x==$cupy cuda-pathfinder==1.10.2 Cython==3.3.2 \
        nvidia-cuda-runtime==13.0.96 nvidia-cuda-crt==13.0.88 nvidia-cuda-nvrtc==13.0.88 nvidia-cuda-cupti==13.0.85 \
        nvidia-cublas==13.1.1.3 nvidia-cufft==12.0.0.61 nvidia-cufile==1.15.1.6 nvidia-curand==10.4.0.35 \
        nvidia-cusparse==12.6.3.3 nvidia-cusparselt-cu13==0.8.1 nvidia-nccl-cu13==2.30.7 nvidia-nvjitlink==13.4.92 \
        nvidia-nvshmem-cu13==3.4.5 nvidia-nvtx==13.0.85 nvidia-cudnn-cu13==9.24.0.43 nvidia-cuda-profiler-api==13.0.85

    # CuPy's wheel links the CUDA runtime statically, where nothing can replace it. Rebuild that one module from the
    # source distribution against the shared library. The stub setting lets pip read its metadata without a CUDA toolkit.
    CUPY_INSTALL_USE_STUB=1 python -m pip download --quiet --no-deps --no-binary cupy cupy==$cupy
    tar xzf cupy-$cupy.tar.gz cupy-$cupy/cupy_backends
    module=$(echo "$PWD"/site/cupy_backends/cuda/api/runtime.cpython*.so)
    (
        cd cupy-$cupy
        PYTHONPATH=../site python -m cython -3 --cplus cupy_backends/cuda/api/runtime.pyx \
            -E CUPY_USE_CUDA_PYTHON=False,CUPY_CUDA_VERSION=13000,CUPY_HIP_VERSION=0,CUPY_CUFFT_STATIC=False 2> cython.log ||
            { cat cython.log; exit 1; }
        g++ -O0 -std=c++17 -w -shared -fPIC -I"$cuda/include" cupy_backends/cuda/api/runtime.cpp -o "$module" \
            -I"$(python -c 'import sysconfig; print(sysconfig.get_path("include"))')" \
            -L"$cuda/lib" -l:libcudart.so.13 -Wl,-rpath,'$ORIGIN/../../../nvidia/cu13/lib'
    )
    rm -r cupy-$cupy cupy-$cupy.tar.gz
    touch installed
fi
g++ -O1 -std=c++17 -w -shared -fPIC -fvisibility=hidden -I"$cuda/include" "$here/csrc/null_cuda.cpp" -o libcuda.so.1 \
    -Wl,-soname,libcuda.so.1 -ldl
