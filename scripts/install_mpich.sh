#!/usr/bin/env bash
# Puts MPICH, in the version of constraints.txt, into a folder of its own and prints that folder's path. .venv and
# its Open MPI stay as they are; mpi4py's wheel takes either library:
#
#   mpich="$(bash scripts/install_mpich.sh)"
#   MPI4PY_LIBMPI="$mpich/lib/libmpi.so.12" "$mpich/bin/mpiexec" -n 2 .venv/bin/python program.py
#
# Needs scripts/setup.sh to have run and, the first time, the package index of pip. The folder is
# ${XDG_CACHE_HOME:-~/.cache}/hpc_fl/mpich-VERSION.
set -euo pipefail

exec bash "$(dirname -- "${BASH_SOURCE[0]}")/install_apart.sh" mpich
