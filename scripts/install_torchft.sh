#!/usr/bin/env bash
# Installs torchft in an environment of its own. See install_baseline.sh.
#
#   bash scripts/install_torchft.sh [FOLDER]
set -euo pipefail
exec bash "$(dirname -- "${BASH_SOURCE[0]}")/install_baseline.sh" torchft "$@"
