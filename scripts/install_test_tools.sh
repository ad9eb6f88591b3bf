#!/usr/bin/env bash
# Installs the system packages that the tests of the virtual cluster, SimGrid and Slurm need, if they are missing.
# `bash scripts/test.sh --all` calls this. It needs root and apt-get. The tests start a Slurm of their own and do not
# touch one that the machine belongs to.
set -euo pipefail

packages=()
need_program() {
    PATH="$PATH:/usr/sbin:/sbin" command -v "$1" >/dev/null || packages+=("$2")
}
need_program tc iproute2
need_program nft nftables
need_program wireguard-go wireguard-go
need_program wg wireguard-tools
need_program smpicc libsimgrid-dev
need_program munged munge
need_program slurmctld slurmctld
need_program slurmd slurmd
need_program sbatch slurm-client
# Slurm's PMIx plugin looks for a file that only this package has.
compgen -G '/usr/lib/*/pmix2/lib/libpmix.so' >/dev/null || packages+=(libpmix-dev)

((${#packages[@]})) || exit 0
if ! { ((EUID == 0)) && apt-get -qq update &&
    DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends "${packages[@]}"; } >/dev/null; then
    printf 'install_test_tools: cannot install %s. As root, run: apt-get install %s\n' "${packages[*]}" "${packages[*]}" >&2
    exit 1
fi
