#!/usr/bin/env bash
# Runs a command next to a real Kubernetes cluster of one node, and then removes the cluster.
# tools/test_deploy.sh installs the programs and builds the images, so start this script with `make kubernetes`.
#
# The cluster lives in private namespaces without a route out, and changes no kernel setting of the machine.
# The command runs on the node, where the names and addresses of Services work as they do in a pod.
set -eu
if [ $$ != 1 ]; then
    [ -d /sys/fs/cgroup/memory ] || { echo "kubernetes: this script supports only cgroup v1" >&2; exit 2; }
    STATE=$(mktemp -d) && export STATE
    clean() {
        for controller in /sys/fs/cgroup/*/; do
            own=$(grep -E "[:,=]$(basename "$controller")[:,]" /proc/self/cgroup | cut -d: -f3)
            find "$controller$own/k8s.io" -depth -type d -delete 2> /dev/null || true # Only empty cgroups can be deleted.
        done
        rm -rf --one-file-system "$STATE"
    }
    trap clean EXIT
    unshare --net --pid --uts --cgroup --mount --fork --kill-child --mount-proc "$0" "$@"
    exit
fi

ROOT=$(realpath "$(dirname "$0")/..") NODE=10.87.0.1 PODS=10.88.0.0/16 SERVICES=10.89.0.0/16
cd "$STATE" && chmod 755 .
start() { setsid "$@" > "$1.log" 2>&1 < /dev/null & }
await() {
    for _ in $(seq 1200); do "$@" > await.log 2>&1 && return; sleep 0.5; done
    tail ./*.log >&2
    echo "kubernetes: timed out: $*" >&2
    exit 1
}
replace() { echo "$2" > "$(basename "$1")" && mount --bind "$(basename "$1")" "$1"; }

# --- The machine
mkdir images
podman save -q --uncompressed --format=docker-archive -m -o images/all.tar \
    $(podman images --format '{{.Repository}}:{{.Tag}}' | grep -E '^docker.io/library/(paramserver|train|pause):')
hostname node
ip link set lo up
# Packets to an address without a pod get no response, as in most clusters.
ip link add nowhere type bridge && ip address add $NODE/32 dev nowhere && ip link set nowhere up
for network in $PODS $SERVICES; do ip route add $network dev nowhere; done
mount --make-rshared /
replace /etc/resolv.conf "nameserver $NODE"$'\nsearch default.svc.cluster.local svc.cluster.local cluster.local\noptions ndots:5'
replace /etc/hosts "127.0.0.1 localhost"$'\n'"$NODE node"
mount -t tmpfs none /run
for path in /var/lib /var/log; do mkdir -p "own$path" && mount --bind "own$path" $path; done
# The containers get cgroups below our own.
mount -t tmpfs none /sys/fs/cgroup
mkdir /sys/fs/cgroup/unified && mount -t cgroup2 cgroup2 /sys/fs/cgroup/unified
for controller in $(cut -d: -f2 /proc/self/cgroup); do
    mkdir "/sys/fs/cgroup/${controller#name=}"
    mount -t cgroup -o "${controller/#name=/none,name=}" cgroup "/sys/fs/cgroup/${controller#name=}"
done
# The kubelet would change these settings of the machine. It sees the values that it wants instead.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    [ ! -e "/proc/sys/${setting%=*}" ] || replace "/proc/sys/${setting%=*}" "${setting#*=}"
done

# --- The control plane
openssl genrsa -out accounts.key 2048 2> /dev/null
TOKEN=$(openssl rand -hex 16)
echo "$TOKEN,admin,admin,system:masters" > tokens.csv
export KUBECONFIG=$STATE/kubeconfig KUBECACHEDIR=$STATE/cache
(umask 077; cat > kubeconfig) << END
current-context: node
contexts: [{name: node, context: {cluster: node, user: admin}}]
clusters: [{name: node, cluster: {server: "https://127.0.0.1:6443", insecure-skip-tls-verify: true}}]
users: [{name: admin, user: {token: "$TOKEN"}}]
END
start etcd --data-dir etcd --unsafe-no-fsync
start kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir api --advertise-address $NODE --watch-cache=false \
    --token-auth-file tokens.csv --service-cluster-ip-range $SERVICES --kubelet-preferred-address-types InternalIP \
    --service-account-issuer https://node --service-account-key-file accounts.key --service-account-signing-key-file accounts.key

# --- The container runtime. Every container can read the PyTorch of .venv-torch, but only the image `train` imports it.
ctr oci spec | "$ROOT/.venv-torch/bin/python" -c '
import importlib.util, json, pathlib, sys
spec, packages = json.load(sys.stdin), pathlib.Path(importlib.util.find_spec("torch").origin).parents[1]
del spec["process"]["rlimits"], spec["process"]["noNewPrivileges"]
spec["mounts"] = [one for one in spec["mounts"] if one["destination"] != "/run"]
spec["mounts"].append({"destination": "/opt/torch/site-packages", "source": str(packages), "type": "bind", "options": ["rbind", "ro"]})
json.dump(spec, sys.stdout)' > spec.json
mkdir cni
cat > cni/10-pods.conflist << END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
  {"type": "ptp", "ipam": {"type": "host-local", "subnet": "$PODS", "routes": [{"dst": "0.0.0.0/0"}]}}]}
END
cat > containerd.toml << END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:latest"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {bin_dir = "/usr/lib/cni", conf_dir = "$STATE/cni"}
containerd.runtimes.runc = {runtime_type = "io.containerd.runc.v2", base_runtime_spec = "$STATE/spec.json"}
END
start containerd --config containerd.toml
await ctr version
ctr -n k8s.io images import images/all.tar > /dev/null && rm -r images

# --- The node
cat > kubelet.yaml << END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$NODE]
clusterDomain: cluster.local
resolvConf: ""
failSwapOn: false
failCgroupV1: false
cgroupsPerQOS: false
enforceNodeAllocatable: []
oomScoreAdj: 0
makeIPTablesUtilChains: false
evictionHard: {nodefs.available: 1%}
imageGCHighThresholdPercent: 100
END
# DNS answers, including negative ones, are cached for 30 s. In the namespaces dns-1 and dns-3600, the name gives the time.
for zone in .=30 dns-1.svc.cluster.local=1 dns-3600.svc.cluster.local=3600; do
    printf '%s {\n bind %s\n kubernetes cluster.local in-addr.arpa {\n  kubeconfig %s\n  ttl %s\n }\n cache %s\n}\n' \
        "${zone%=*}" $NODE "$KUBECONFIG" "${zone#*=}" "${zone#*=}"
done > Corefile
await kubectl get --raw /readyz
start kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 \
    --service-account-private-key-file accounts.key --root-ca-file api/apiserver.crt
start kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0
start kubelet --kubeconfig "$KUBECONFIG" --config kubelet.yaml --node-ip $NODE
# The zeros keep kube-proxy from changing kernel settings.
start kube-proxy --kubeconfig "$KUBECONFIG" --proxy-mode nftables --cluster-cidr $PODS --oom-score-adj 0 \
    --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
start coredns -conf Corefile
for number in $(seq 32); do
    mkdir -m 777 "volume-$number"
    echo "---"$'\n'"{apiVersion: v1, kind: PersistentVolume, metadata: {name: volume-$number}, spec: {capacity: {storage: 100Gi},
        accessModes: [ReadWriteOnce, ReadWriteMany], hostPath: {path: $STATE/volume-$number}}}"
done | kubectl create -f - > /dev/null
await kubectl wait --for=condition=Ready node/node --timeout=1s
await kubectl get serviceaccount default
await kubectl get --raw /readyz --server https://kubernetes.default.svc # This needs DNS and kube-proxy.

mkdir work && cd work && ln -s "$ROOT/deploy" deploy
echo "kubernetes: ready; the logs are in $STATE, which is deleted at the end" >&2
"${@:-bash}"
