#!/usr/bin/env bash
# Builds the manual with MkDocs, treating every warning as an error. Creates .venv if necessary.
#
#   bash scripts/docs.sh          writes the manual to site/
#   bash scripts/docs.sh serve    serves it on http://127.0.0.1:8000 and rebuilds it after each change
set -euo pipefail

cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.."
bash scripts/setup.sh dev
# mkdocstrings formats signatures with the ruff of .venv.
NO_MKDOCS_2_WARNING=1 PATH="$PWD/.venv/bin:$PATH" exec .venv/bin/python -m mkdocs "${1:-build}" --strict
