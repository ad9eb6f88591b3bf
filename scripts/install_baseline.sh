#!/usr/bin/env bash
# Installs another framework in an environment of its own, as a baseline of `python -m benchmarks faults` or `simulators`.
#
#   bash scripts/install_baseline.sh torchft|flwr|pfl [FOLDER]
#
# FOLDER is the new environment. The default, a folder of that name inside the project's environment, is where the
# benchmark looks; pass another one to it as NAME=FOLDER. The project's environment is .venv, or that of $PYTHON.
#
# Their dependencies conflict with the project's. The new environment sees the project's packages behind its own, so
# both sides of a comparison use the same torch, and none is downloaded.
set -euo pipefail

root="$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.." && pwd -P)"
python="${PYTHON:-$root/.venv/bin/python}"

fail() {
    printf 'install_baseline: %s\n' "$@" >&2
    exit 1
}

name="${1:-}"
case "$name" in
torchft) packages=(torchft==0.2.0 opentelemetry-{api,sdk,exporter-otlp-proto-http}==1.39.0) ;;
flwr) packages=('flwr[simulation]==1.47.0') ;;
pfl) packages=(pfl==0.6.0 --ignore-requires-python) ;; # It is pure Python, but declares versions below 3.13.
*) fail "got '$name', expected torchft, flwr or pfl" ;;
esac

site_packages() {
    "$1" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'
}

"$python" -c 'import importlib.util as u, sys; sys.exit(not u.find_spec("torch"))' 2>/dev/null ||
    fail "$python is missing or lacks torch: run first" "    bash scripts/setup.sh"
folder="${2:-$("$python" -c 'import sys; print(sys.prefix)')/$name}"
"$python" -m venv --without-pip "$folder" || fail "cannot create $folder: name a folder that you can write"
own="$folder/bin/python"
"$python" -c 'import sys; print(f"import site; site.addsitedir({sys.argv[1]!r})")' "$(site_packages "$python")" \
    >"$(site_packages "$own")/project.pth"
# Conflicts with the project's packages are expected, and the baselines do not import those.
"$own" -m pip --disable-pip-version-check -qq install --no-warn-conflicts "${packages[@]}" ||
    fail "pip install ${packages[*]} failed, see above"
FLWR_TELEMETRY_ENABLED=0 "$own" -c "import $name" || fail "$name was installed in $folder but cannot be imported, see above"
printf 'install_baseline: %s is installed in %s\n' "${packages[0]}" "$folder" >&2
