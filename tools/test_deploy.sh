#!/usr/bin/env bash
# Tests deploy/ with the real helm, Kubernetes, promtool, Slurm and podman. Arguments go to pytest.
# With `--kubernetes [COMMAND...]`, it runs that command or a shell on the tests' Kubernetes node instead.
# Everything runs in private network and PID namespaces, so daemons see only loopback and cannot outlive the tests.
set -eu
cd "$(dirname "$0")/.."
TOOLS=$PWD/.venv-deploy
CONDA="kubernetes-helm kubernetes-server kubernetes-client etcd coredns"
DEBIAN="slurmctld slurmd slurm-client munge prometheus iproute2 podman runc netavark aardvark-dns iptables debootstrap"
DEBIAN+=" containerd containernetworking-plugins nftables openssl"
export OMP_NUM_THREADS=1 PATH=$PWD/.venv/bin:$TOOLS/bin:$PATH:/usr/sbin

installed() { for program; do command -v "$program" > /dev/null || return 1; done; }
fail() { echo "test-deploy: $*" >&2; exit 2; }

[ "$(id -u)" = 0 ] || fail "Slurm and the namespaces need root. Run this in a container or a virtual machine."
if ! installed slurmctld slurmd sbatch munged promtool ip podman runc debootstrap containerd /usr/lib/cni/ptp nft openssl; then
    # Elsewhere than in a container, these packages would start system services.
    [ -x /usr/sbin/policy-rc.d ] || fail "programs are missing. Run: apt-get install --no-install-recommends $DEBIAN"
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $DEBIAN > /dev/null
fi
if ! installed helm kubectl kube-apiserver kubelet kube-proxy etcd coredns; then
    installed micromamba || fail "programs are missing. Run: conda create -p $TOOLS -c conda-forge $CONDA"
    micromamba create -y -q -p "$TOOLS" --override-channels -c conda-forge $CONDA
fi

tools/test_image.sh "$TOOLS-images" > /dev/null
export CONTAINERS_STORAGE_CONF=$TOOLS-images/storage.conf CONTAINERS_CONF=$TOOLS-images/containers.conf
[ "${1:-}" != --kubernetes ] || exec tools/kubernetes.sh "${@:2}"

# glibc resolves no IPv4 address for Slurm while 127.0.0.1 is the only one configured.
PARAMSERVER_TEST_ISOLATED=1 exec unshare --net --pid --fork --kill-child --mount-proc bash -c '
    ip link set lo up && ip address add 127.0.0.2/8 dev lo && python -m pytest tests/adapters/deploy "$@"
    exit
' pytest "$@"
