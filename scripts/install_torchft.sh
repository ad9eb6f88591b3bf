#!/usr/bin/env bash
# Installs torchft in an environment of its own, as a baseline of `hpc-fl bench faults`.
#
#   bash scripts/install_torchft.sh [FOLDER]
#
# FOLDER is the new environment. The default, torchft/ inside the project's environment, is where the benchmark
# looks; pass another one to it as torchft=FOLDER. The project's environment is .venv, or that of $PYTHON.
#
# torchft needs an older OpenTelemetry than wandb, so the two cannot share an environment. The new one sees the
# project's packages behind its own, so both sides of the comparison use the same torch, and none is downloaded.
set -euo pipefail

packages=(torchft==0.2.0 opentelemetry-{api,sdk,exporter-otlp-proto-http}==1.39.0)

root="$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.." && pwd -P)"
python="${PYTHON:-$root/.venv/bin/python}"

fail() {
    printf 'install_torchft: %s\n' "$@" >&2
    exit 1
}

site_packages() {
    "$1" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'
}

"$python" -c 'import importlib.util as u, sys; sys.exit(not u.find_spec("torch"))' 2>/dev/null ||
    fail "$python is missing or lacks torch: run first" "    bash scripts/setup.sh"
folder="${1:-$("$python" -c 'import sys; print(sys.prefix)')/torchft}"
"$python" -m venv --without-pip "$folder" || fail "cannot create $folder: name a folder that you can write"
own="$folder/bin/python"
"$python" -c 'import sys; print(f"import site; site.addsitedir({sys.argv[1]!r})")' "$(site_packages "$python")" \
    >"$(site_packages "$own")/project.pth"
# The conflict with the project's wandb is expected, and the benchmark does not import wandb.
"$own" -m pip --disable-pip-version-check -qq install --no-warn-conflicts "${packages[@]}" ||
    fail "pip install ${packages[*]} failed, see above"
"$own" -c 'import torchft' || fail "torchft was installed in $folder but cannot be imported, see above"
printf 'install_torchft: %s is installed in %s\n' "${packages[0]}" "$folder" >&2
