#!/usr/bin/env bash
# Checks, before a release, the other MPI libraries, the oldest compilers and the Arm kernels that the manual names.
#
#   bash scripts/test_machines.sh mpi [FOLDER]          Intel MPI and Open MPI 4.1 must give Open MPI 5's models
#   bash scripts/test_machines.sh compilers [FOLDER]    the kernels of GCC 9 and clang 15 must pass their tests
#   bash scripts/test_machines.sh arm                   the kernels for Arm must give x86's bits under qemu
#
# It needs x86-64, .venv (scripts/setup.sh dev), micromamba, and Debian's clang-15 and libomp-15-dev.
# For arm, it needs only Debian's g++-aarch64-linux-gnu and qemu-user.
# The rest is downloaded into FOLDER, by default in the user's cache.
set -euo pipefail

root="$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.." && pwd -P)"
tools="$(realpath -m -- "${2:-${XDG_CACHE_HOME:-$HOME/.cache}/hpc_fl/machines}")"
python="$root/.venv/bin/python"
work="$(mktemp -d)"
trap 'rm -rf -- "$work"' EXIT

from_conda() { [[ -d "$tools/$1" ]] || micromamba create -qy -p "$tools/$1" -c conda-forge "$2"; }

# Train with the MPI below a prefix, whose library must report the vendor and version that follow.
train_with() {
    MPI4PY_LIBMPI="$(compgen -G "$1/lib/libmpi.so.[0-9][0-9]")" PATH="$1/bin:$PATH" \
        timeout 900 "$1/bin/mpiexec" -n 2 "$python" "$root/tests/support/model_digests.py" "$2"
}

check_mpi() {
    from_conda ompi4 'openmpi=4.1'
    [[ -d "$tools/impi" ]] || "$python" -m pip -q install --ignore-installed --prefix "$tools/impi" impi_rt
    export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
    cd -- "$work"
    PRTE_MCA_rmaps_default_mapping_policy=:oversubscribe train_with "$root/.venv" 'Open MPI 5' | tee expected
    OMPI_MCA_rmaps_base_oversubscribe=1 OMPI_MCA_plm=isolated train_with "$tools/ompi4" 'Open MPI 4.1' | diff expected -
    I_MPI_FABRICS=shm LD_LIBRARY_PATH="$tools/impi/lib" train_with "$tools/impi" 'Intel MPI' | diff expected -
}

# Build in a copy, so that the checkout keeps its own kernels.
check_compiler() {
    cd -- "$(mktemp -d -p "$work")"
    git -C "$root" ls-files -z | tar -c -C "$root" --null -T - | tar -x
    # conda's compilers do not look in the folder with Debian's pyconfig.h.
    CC="$1" CXX="$1" CPPFLAGS='-idirafter /usr/include' "$python" setup.py -q build_ext --inplace
    compgen -G 'kernels/_cpu*.so' # The extension is optional, so a failed build also exits with 0.
    ln -s ../kernels hpc_fl/_kernels # Otherwise the editable installation supplies those of the checkout.
    PYTHONPATH="$PWD" "$python" -m pytest -q \
        tests/unit/compression/{backends/test_native,backends/test_rounding,test_rotated_signs}.py
}

case "${1:-}" in
mpi) check_mpi ;;
compilers)
    from_conda gcc9 'gxx_linux-64=9'
    check_compiler "$tools/gcc9/bin/x86_64-conda-linux-gnu-g++"
    check_compiler clang++-15
    ;;
arm) bash "$root/tests/arm/run.sh" "$work" same count ;;
*)
    echo "test_machines: got '${1:-}', expected mpi, compilers or arm" >&2
    exit 2
    ;;
esac
echo "test_machines: $1 passed"
