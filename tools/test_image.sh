#!/usr/bin/env bash
# Builds deploy/Containerfile with podman, in a private image store under the given directory. Also extracts the
# previous release into that directory, and builds its image.
# The base images are Debian from debootstrap, with conda-forge's Python. The build therefore needs no registry.
set -eu
cd "$(dirname "$0")/.."
STORE=$1
PREVIOUS=0.12.0 PREVIOUS_COMMIT=47fa3cdd
mkdir -p "$STORE"
export CONTAINERS_STORAGE_CONF=$STORE/storage.conf CONTAINERS_CONF=$STORE/containers.conf
cat > "$CONTAINERS_STORAGE_CONF" <<END
[storage]
driver = "overlay"
graphroot = "$STORE/images"
runroot = "/run/paramserver-test-containers"
END
cat > "$CONTAINERS_CONF" <<END
[containers]
default_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]
[network]
network_backend = "netavark"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "none"
END
BASE=docker.io/library/python:3.14
import() { tar -C "$root" --exclude=./var/cache/apt --exclude=./var/lib/apt/lists -c . | podman import -q --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin' - "$1"; }
build() { podman build -q --pull-never --network host --ulimit nofile=4096:4096 --ulimit nproc=4096:4096 "$@"; }
release() { (cd "$1" && build --ignorefile deploy/Containerfile.dockerignore -t "$2" -f deploy/Containerfile .); }
derive() { mkdir -p "$STORE/empty" && printf '%s\n' "${@:2}" | build -t "$1" -f - "$STORE/empty"; }

if ! podman image exists $BASE; then
    root=$(mktemp -d) && chmod 755 "$root"
    debootstrap --variant=minbase bookworm "$root" > /dev/null
    rm -r "$root/usr/local"
    micromamba create -qy -p "$root/usr/local" --relocate-prefix /usr/local --override-channels -c conda-forge python=3.14 pip
    import $BASE-slim
    DEBIAN_FRONTEND=noninteractive chroot "$root" apt-get install -y -qq --no-install-recommends gcc libc6-dev > /dev/null
    install -m644 /etc/ssl/certs/ca-certificates.crt "$root/usr/local/ssl/cacert.pem" # so that pip trusts the same package index as this machine
    import $BASE
    rm -rf --one-file-system "$root"
fi
# The previous release builds on Python 3.12, and also runs on this one.
for suffix in "" -slim; do podman tag $BASE$suffix docker.io/library/python:3.12$suffix; done
# Kubernetes looks for an image without a registry under docker.io/library.
LIBRARY=docker.io/library
mkdir -p "$STORE/$PREVIOUS"
git archive -o "$STORE/previous.tar" $PREVIOUS_COMMIT
tar -C "$STORE/$PREVIOUS" -xf "$STORE/previous.tar"
podman image exists $LIBRARY/paramserver:$PREVIOUS || release "$STORE/$PREVIOUS" $LIBRARY/paramserver:$PREVIOUS
release . paramserver
podman tag localhost/paramserver $LIBRARY/paramserver:latest
derive $LIBRARY/pause "FROM $BASE-slim" 'ENTRYPOINT ["sleep", "infinity"]'
# PyTorch would add gigabytes, so tools/kubernetes.sh mounts it. The image's own packages take precedence.
derive $LIBRARY/train "FROM localhost/paramserver" "USER 0" \
    'RUN cd /opt/paramserver/lib/*/site-packages && echo /opt/torch/site-packages > torch.pth' "USER 10001"
