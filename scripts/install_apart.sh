#!/usr/bin/env bash
# Installs packages, in the versions of constraints.txt, into a folder of their own and prints its path. The tests use
# this for what must stay out of .venv.
#
#   bash scripts/install_apart.sh PACKAGE [DEPENDENCY ...]
set -euo pipefail

root="$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.." && pwd -P)"
wanted="$(grep "^$1==" "$root/constraints.txt")"
folder="${XDG_CACHE_HOME:-${HOME:?neither HOME nor XDG_CACHE_HOME is set}/.cache}/hpc_fl/${wanted/==/-}"
if [[ ! -d $folder ]]; then
    mkdir -p -- "${folder%/*}"
    new="$(mktemp -d "$folder.XXXXXX")"
    trap 'rm -rf -- "$new"' EXIT
    "$root/.venv/bin/python" -m pip --disable-pip-version-check -qq --retries 1 --timeout 20 install --no-deps \
        --ignore-installed --prefix "$new" --no-compile -c "$root/constraints.txt" "$@" >&2
    mv -T -- "$new" "$folder" || [[ -d $folder ]] # another one may have been faster
fi
printf '%s\n' "$folder"
