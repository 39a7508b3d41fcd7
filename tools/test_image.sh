#!/usr/bin/env bash
# Builds deploy/Containerfile with podman, in a private image store under the given directory.
# The base images are a stand-in: Debian with its own Python, from debootstrap. The build therefore needs no registry.
set -eu
cd "$(dirname "$0")/.."
STORE=$1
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
BASE=docker.io/library/python:3.12
if ! podman image exists $BASE-slim; then
    root=$(mktemp -d)
    debootstrap --variant=minbase --include=python-is-python3,python3-venv,libpython3-dev,gcc,libc6-dev bookworm "$root" > /dev/null
    cp /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/" # so that pip trusts the same package index as this machine
    tar -C "$root" --exclude=./var/cache/apt -c . | podman import -q --change 'ENV PATH=/usr/sbin:/usr/bin' - $BASE
    podman tag $BASE $BASE-slim
    rm -rf --one-file-system "$root"
fi
podman build -q --pull-never --network host --ulimit nofile=4096:4096 --ulimit nproc=4096:4096 \
    --ignorefile deploy/Containerfile.dockerignore -t paramserver -f deploy/Containerfile .
