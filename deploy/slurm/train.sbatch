#!/bin/bash
# Runs three servers and the workers of one training run as one Slurm job:
#   sbatch deploy/slurm/train.sbatch python train.py
# A worker that fails is restarted and reclaims its rank. The servers store their data in DATA, which must be on a file
# system that all machines share. Submit the job again to resume the run, even on other machines.
# For Paxos instead of Raft, set PARAMSERVER_PROTOCOL=paxos at every submission.
#SBATCH --job-name=paramserver
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=8
#SBATCH --time=24:00:00
set -euo pipefail
export DATA=${DATA:-$PWD/paramserver-data}
PORT=${PORT:-7101}
WORKERS=${WORKERS:-2} # per machine; they divide its CPUs among themselves
CPUS=${SLURM_CPUS_PER_TASK:-1}
if ((SLURM_NNODES < 3 || CPUS < WORKERS)); then
    echo "this job needs --nodes=3 or more, and --cpus-per-task=$WORKERS or more for WORKERS=$WORKERS" >&2
    exit 2
fi

# A Slurm node name need not be a host name, so ask Slurm for each node's address.
mapfile -t nodes < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
hosts=() members=() servers=()
for at in 0 1 2; do
    hosts+=("$(sinfo --all --noheader --nodes="${nodes[at]}" --format=%o | sort -u)")
    members+=("$((at + 1))=${hosts[at]}:$PORT")
    servers+=("${hosts[at]}:$PORT")
done
joined() { local IFS=,; echo "$*"; }

# The network is shared, so all connections use TLS. Only this user can read the keys.
umask 077
paramserver certs create "$DATA/certs" --hosts "$(joined "${hosts[@]}")" > /dev/null
export PARAMSERVER_TLS_CA=$DATA/certs/ca.crt
export PARAMSERVER_TLS_CERT=$DATA/certs/client.crt PARAMSERVER_TLS_KEY=$DATA/certs/client.key
PARAMSERVER_MEMBERS=$(joined "${members[@]}")
PARAMSERVER_SERVERS=$(joined "${servers[@]}")
export PARAMSERVER_MEMBERS PARAMSERVER_SERVERS PARAMSERVER_RANKS=$((WORKERS * SLURM_NNODES))

# Each step names its CPUs, because whether srun inherits --cpus-per-task depends on the Slurm version.
# The other servers continue if one exits, whatever the site's KillOnBadExit and WaitTime are.
srun --overlap --nodelist="$(joined "${nodes[@]:0:3}")" --nodes=3 --ntasks=3 --ntasks-per-node=1 \
    --cpus-per-task="$CPUS" --kill-on-bad-exit=0 --wait=0 bash -c '
    node=$((SLURM_PROCID + 1))
    export PARAMSERVER_TLS_CERT=$DATA/certs/${!node}.crt PARAMSERVER_TLS_KEY=$DATA/certs/${!node}.key
    exec paramserver server --require-tls --node $node --data-dir "$DATA/$node"
' server "${hosts[@]}" &
servers_step=$!
# srun turns SIGTERM into SIGKILL for its tasks. scancel delivers SIGTERM to them, so the servers shut down cleanly.
trap 'scancel --signal=TERM "$SLURM_JOB_ID" || true; wait "$servers_step" || true' EXIT

paramserver health --wait 600
LOCAL_WORLD_SIZE=$WORKERS WORLD_SIZE=$PARAMSERVER_RANKS srun --overlap --ntasks="$PARAMSERVER_RANKS" \
    --ntasks-per-node="$WORKERS" --cpus-per-task=$((CPUS / WORKERS)) bash -c '
    export PARAMSERVER_RANK=$SLURM_PROCID RANK=$SLURM_PROCID LOCAL_RANK=$SLURM_LOCALID
    export PARAMSERVER_SESSION=$DATA/session-$SLURM_PROCID
    for try in 1 2 3 4 5; do "$@" && exit 0; sleep 1; done; exit 1
' worker "$@"
