#!/usr/bin/env bash
# Runs ruff, the format check and the tests. Creates .venv if necessary.
#
#   bash scripts/test.sh                 the quick tests, which need no root and install nothing outside .venv
#   bash scripts/test.sh --all           the cases that this release's seed draws, mypy and the docs; builds Horovod
#                                        and, as root, installs system packages
#   bash scripts/test.sh --full          like --all, but with every case instead of a drawn selection
#   bash scripts/test.sh --record        like --all, but also runs the costly cases, and writes the costs by which the
#                                        cases are selected into tests/support/costs.json
#   bash scripts/test.sh --null-cuda     the device tests and a step's cost on CUDA builds of torch and CuPy, without a
#                                        GPU; installs CuPy into the user's cache (see tests/null_cuda/README.md)
#   bash scripts/test.sh [FLAG] ARGS     only the tests that these pytest arguments select, e.g. tests/unit/comm -x;
#                                        --ignore-costs among them adds the cases that CI leaves out
#
# Paths are relative to the checkout. Every step runs even if an earlier one failed. The last line gives the verdict
# and the number of passed tests. The exit code is pytest's, or 1 if another step failed. With HPC_FL_REQUIRE=all, a
# test that lacks a program fails instead of being skipped.
set -euo pipefail

cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.."
# The tests start hundreds of Python processes, each of which would otherwise compile the package again.
unset PYTHONDONTWRITEBYTECODE

# Each session of pytest appends its number of passed tests to this file; see tests/conftest.py.
HPC_FL_PASSED_TESTS="$(mktemp)"
export HPC_FL_PASSED_TESTS
failed=()
code=0

# Print the verdict as the last line, and exit.
conclude() {
    local passed=0 count steps
    while read -r count; do passed=$((passed + count)); done <"$HPC_FL_PASSED_TESTS"
    rm -f -- "$HPC_FL_PASSED_TESTS"
    ((code == 0)) || failed+=(pytest)
    if ((${#failed[@]})); then
        printf -v steps '%s, ' "${failed[@]}"
        printf '== FAILED: %s (%d tests passed)\n' "${steps%, }" "$passed"
        exit "$((code ? code : 1))"
    fi
    printf '== PASSED: %d tests\n' "$passed"
    exit 0
}

if [[ "${1:-}" == --null-cuda ]]; then
    shift
    bash scripts/setup.sh dev
    export PATH="$PWD/.venv/bin:$PATH"
    null="${XDG_CACHE_HOME:-${HOME:-.}/.cache}/hpc_fl/null_cuda"
    bash tests/null_cuda/install.sh "$null"
    (($#)) || NULL_CUDA_VALUES=0 bash tests/null_cuda/run.sh "$null" python -m null_cuda.step_cost ||
        failed+=("a step's cost")
    (($#)) || NULL_CUDA_VALUES=0 bash tests/null_cuda/run.sh "$null" python -m benchmarks parallel case=untraced --strict ||
        failed+=("a split's host time")
    OMP_NUM_THREADS=1 bash tests/null_cuda/run.sh "$null" python -m pytest --ignore-costs -n auto --dist worksteal \
        "${@:-tests/gpu}" || code=$?
    conclude
fi

all=true
new_record=
pytest=(.venv/bin/python -m pytest --durations=8)
case "${1:-}" in
--all) ;;
--full) export HPC_FL_FULL_GRIDS=1 ;;
--record)
    pytest+=(--ignore-costs --record-costs)
    # A run of all tests starts afresh, so that the costs of deleted tests go.
    if (($# == 1)); then
        new_record="$(mktemp)"
        printf '{}\n' >"$new_record"
        pytest+=(--record-into="$new_record")
    fi
    ;;
*) all=false ;;
esac
! $all || shift

# tests/gpu/conftest.py writes into this file why it has skipped its tests.
HPC_FL_NO_DEVICES_NOTE="$(mktemp)"
export HPC_FL_NO_DEVICES_NOTE

check() {
    printf '== %s\n' "$*"
    .venv/bin/python -m "$@" || failed+=("$*")
}

run_tests() {
    printf '== pytest %s\n' "$*"
    "${pytest[@]}" "$@" || code=$?
}

background_jobs=()
background_logs=()

# Run pytest in the background, with the niceness $1 and the other arguments.
start_tests() {
    local niceness="$1" log
    shift
    log="$(mktemp)"
    printf '== pytest %s\n' "$*" >"$log"
    nice -n "$niceness" "${pytest[@]}" "$@" >>"$log" 2>&1 &
    background_jobs+=("$!")
    background_logs+=("$log")
}

# Wait for the background run that started last, and print its output.
finish_tests() {
    wait "${background_jobs[-1]}" || code=$?
    cat -- "${background_logs[-1]}" && rm -f -- "${background_logs[-1]}"
    unset 'background_jobs[-1]' 'background_logs[-1]'
}

# Collecting takes as long as many quick tests, and every worker of xdist would repeat it. So three sessions of
# one process each share the cores, and the longest has priority.
run_quick_tests() {
    local -x OMP_NUM_THREADS=1
    local quick=(-m 'not (slow or root or horovod or mpich)')
    start_tests 10 "${quick[@]}" tests/gpu
    start_tests 10 "${quick[@]}" tests/simt tests/system
    run_tests "${quick[@]}" tests/parallel tests/unit
    finish_tests
    finish_tests
}

# The workers take whole files from one queue, the longest first; see tests/support/schedule.py. Many tests wait for
# daemons and timeouts, so there is one more worker than there are cores.
run_all_tests() {
    local -x OMP_NUM_THREADS=1
    # The stand-in GPUs change torch for the whole process, so the device tests get their own.
    start_tests 0 tests/gpu
    # These cases of a full run take up to 17 GB, so nothing runs beside them.
    local large=tests/system/test_large_models.py::test_more_than_two_gibibytes_arrive_on_two_hosts_of_two_ranks
    run_tests -n "$(($(OMP_NUM_THREADS='' nproc) + 1))" --dist loadgroup --no-loadscope-reorder --deselect "$large" \
        tests/parallel tests/simt tests/system tests/unit
    finish_tests
    [[ "${HPC_FL_FULL_GRIDS:-}" != 1 ]] || run_tests "$large"
}

bash scripts/setup.sh dev
check ruff check .
check ruff format --check .
if $all; then
    # Most of mypy's time goes to torch. It checks its cache against each file's hash, so all checkouts can share one.
    types="$(mktemp)"
    .venv/bin/python -m mypy --cache-dir "${XDG_CACHE_HOME:-${HOME:-.}/.cache}/hpc_fl/mypy" >"$types" 2>&1 &
    mypy=$!
    manual="$(mktemp)"
    bash scripts/docs.sh build >"$manual" 2>&1 &
    docs=$!
    # The tests report whatever could not be installed.
    bash scripts/install_test_tools.sh &
    tools=$!
    bash scripts/install_horovod.sh || true
    wait "$tools" || true
fi

if (($#)); then
    run_tests "$@"
elif $all; then
    run_all_tests
    if [[ -n "$new_record" ]]; then
        cat -- "$new_record" >tests/support/costs.json && rm -f -- "$new_record"
    fi
else
    run_quick_tests
    printf '%s\n' '== left out (bash scripts/test.sh --all runs them):' \
        '   slow      the costlier tests of each file: more ranks, sanitizers, convergence, most examples' \
        '   root      the virtual cluster and Slurm' \
        '   horovod   comparisons with Horovod, and Horovod as the transport' \
        '   mpich     runs under MPICH' \
        '   docs      the strict build of the manual' \
        '   mypy      the check of the types'
fi
if $all; then
    printf '== docs\n'
    wait "$docs" || failed+=(docs)
    cat -- "$manual" && rm -f -- "$manual"
    printf '== mypy\n'
    wait "$mypy" || failed+=(mypy)
    cat -- "$types" && rm -f -- "$types"
fi
if [[ -s "$HPC_FL_NO_DEVICES_NOTE" ]]; then
    printf '%s\n' "== skipped: all device tests (tests/gpu). Each $(<"$HPC_FL_NO_DEVICES_NOTE")" \
        '   Without a GPU, run them in one of these ways:' \
        '   - on a CUDA build of torch over a null driver: bash scripts/test.sh --null-cuda' \
        '   - on the stand-in GPUs: install what tests/standin/README.md names, and repeat this command'
fi
rm -f -- "$HPC_FL_NO_DEVICES_NOTE"
conclude
