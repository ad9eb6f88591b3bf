#!/usr/bin/env bash
# All checks: ruff, formatting, types, tests. Makes .venv where needed.
#
#   bash scripts/test.sh [pytest arguments]       e.g. tests/unit/core/test_flat.py -x
#
# Works from any directory; paths in the arguments are relative to the checkout. Every step runs even where one
# before it failed; pytest is last. The exit code is pytest's, or 1 where another step failed.
# HPC_FL_REQUIRE=all: a test that would be skipped for want of something fails instead.
set -euo pipefail

root="$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.." && pwd -P)"
cd -- "$root"
# The tests start hundreds of Python processes, each of which would otherwise compile the package again.
unset PYTHONDONTWRITEBYTECODE
bash scripts/setup.sh dev

# For the virtual cluster and for a Slurm of the tests' own; the tests say so themselves where one cannot be had.
packages=()
need_program() {
    PATH="$PATH:/usr/sbin:/sbin" command -v "$1" >/dev/null || packages+=("$2")
}
need_program tc iproute2
need_program nft nftables
need_program wireguard-go wireguard-go
need_program wg wireguard-tools
need_program munged munge
need_program slurmctld slurmctld
need_program slurmd slurmd
need_program sbatch slurm-client
# Slurm's plugin for PMIx looks for a file that only this package has.
compgen -G '/usr/lib/*/pmix2/lib/libpmix.so' >/dev/null || packages+=(libpmix-dev)
if ((${#packages[@]})); then
    { ((EUID == 0)) && apt-get -qq update &&
        DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends "${packages[@]}"; } >/dev/null ||
        printf 'test: no %s, and apt-get cannot install it here: its tests cannot run\n' "${packages[@]}" >&2
fi & # while the static checks run

failed=()
step() {
    printf '== %s\n' "$*"
    .venv/bin/python -m "$@" || failed+=("$*")
}
step ruff check .
step ruff format --check .
step mypy
wait

# Built once for all checkouts, in minutes. Its tests are skipped without it, or fail with HPC_FL_REQUIRE=all.
case " $* " in
"  " | *horovod* | *" tests "* | *" tests/ "* | *" tests/gpu "* | *" tests/system "* | *" tests/system/ "* | *test_run*)
    bash scripts/install_horovod.sh || printf 'test: no Horovod (see above): its tests cannot run\n' >&2
    ;;
esac

code=0
run_tests() {
    printf '== pytest %s\n' "$*"
    .venv/bin/python -m pytest --durations=8 "$@" || code=$?
}
if (($#)); then
    run_tests "$@"
else
    # Tests of one process run on all cores at once, one thread each, the longest first: else one core ends alone.
    # Of those that start ranks some mostly wait, and go side by side, those of a Slurm as one; the others have the
    # machine to themselves.
    OMP_NUM_THREADS=1 run_tests -n auto --dist loadfile --no-loadscope-reorder tests/simt tests/parallel tests/unit
    # The stand-in GPUs change torch for the whole process, so the device tests get their own.
    OMP_NUM_THREADS=1 run_tests -n auto --dist worksteal tests/gpu
    waiting=(tests/system/test_{failures,lead,run,train}.py)
    slurm=tests/system/test_slurm.py
    log="$(mktemp)"
    .venv/bin/python -m pytest --durations=8 "$slurm" >"$log" 2>&1 &
    run_tests -n 3 --dist load "${waiting[@]}"
    wait "$!" || code=$?
    cat -- "$log" && rm -f -- "$log"
    run_tests tests/system "${waiting[@]/#/--ignore=}" --ignore="$slurm"
fi
if ((${#failed[@]})); then
    printf '== failed: %s\n' "${failed[@]}"
    code=$((code ? code : 1))
fi
exit "$code"
