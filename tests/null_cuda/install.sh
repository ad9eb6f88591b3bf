#!/usr/bin/env bash
# Usage: install.sh DIR   Puts CuPy and the null runtime in DIR, for run.sh.
# It needs x86-64 Linux, g++, curl, Python.h and the project's environment with a CUDA build of torch, which it leaves
# unchanged. A second call only compiles the runtime again.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
cupy=14.2.0 # Later ones call the runtime through cuda-bindings, which has it linked statically too.
mkdir -p "$1" && cd "$1"
cuda=$(python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/nvidia/cu13
includes=(-I"$cuda/include" -I"$PWD/site/nvidia/cu13/include")
installed="$cupy $(python -V)"
if [[ ! -e installed || $(<installed) != "$installed" ]]; then
    rm -rf site
    python -m pip install --quiet --no-deps --no-compile --no-cache-dir --target site \
        cupy-cuda13x==$cupy Cython==3.3.2 nvidia-cuda-crt==13.2.86 nvidia-cuda-profiler-api==13.2.86

    # CuPy's wheel links the CUDA runtime statically, where nothing can replace it. Rebuild that one module from the
    # source distribution against the shared library. pip cannot download it, because its metadata need a CUDA toolkit.
    curl -fsSLO "$(curl -fsSL https://pypi.org/simple/cupy/ | grep -o "https://[^\"]*/cupy-$cupy.tar.gz" | head -n 1)"
    tar xzf cupy-$cupy.tar.gz cupy-$cupy/cupy_backends
    module=$(echo "$PWD"/site/cupy_backends/cuda/api/runtime.cpython*.so)
    (
        cd cupy-$cupy
        PYTHONPATH=../site python -m cython -3 --cplus cupy_backends/cuda/api/runtime.pyx \
            -E CUPY_USE_CUDA_PYTHON=False,CUPY_CUDA_VERSION=13000,CUPY_HIP_VERSION=0,CUPY_CUFFT_STATIC=False 2> cython.log ||
            { cat cython.log; exit 1; }
        g++ -O0 -std=c++17 -w -shared -fPIC "${includes[@]}" cupy_backends/cuda/api/runtime.cpp -o "$module" \
            -I"$(python -c 'import sysconfig; print(sysconfig.get_path("include"))')" \
            -L"$cuda/lib" -l:libcudart.so.13
    )
    rm -r cupy-$cupy cupy-$cupy.tar.gz
    printf %s "$installed" >installed
fi
g++ -O1 -std=c++17 -w -shared -fPIC -fvisibility=hidden "${includes[@]}" "$here/csrc/null_cuda.cpp" -o libcuda.so.1 \
    -Wl,-soname,libcuda.so.1 -ldl
