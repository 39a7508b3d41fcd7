#!/bin/bash
# Runs one training run as one Slurm job, with a launcher on each machine and a server on the first three:
#   sbatch deploy/slurm/train.sbatch --restart-together -- python train.py    # DDP or FSDP2 with Run
#   sbatch deploy/slurm/train.sbatch python train.py                          # DistributedOptimizer or the plain client
# Arguments before -- are flags of `paramserver launch`. The servers' data and a Run's versions are stored in DATA, which
# must be on a file system that all machines share. Requeue or submit the job again to resume, even on other machines.
# A Run stores its step at a warning, 300 s before the time limit. If it needs longer, raise both --signal and --grace.
# A new cluster gets enough data groups for 12 servers; set PARAMSERVER_GROW_TO for another number.
# For Paxos instead of Raft, set PARAMSERVER_PROTOCOL=paxos at every submission.
#SBATCH --job-name=paramserver
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=8
#SBATCH --time=24:00:00
#SBATCH --signal=B:USR1@300
#SBATCH --requeue
#SBATCH --open-mode=append
set -euo pipefail
trap : USR1
DATA=${DATA:-$PWD/paramserver-data}
PORT=${PORT:-7101}
WORKERS=${WORKERS:-2} # per machine; they divide its CPUs among themselves
CPUS=${SLURM_CPUS_PER_TASK:-1}
needs() { echo "this job needs $*" >&2; exit 2; }
((SLURM_NNODES >= 3)) || needs "--nodes=3 or more"
((CPUS >= WORKERS)) || needs "--cpus-per-task=$WORKERS or more for WORKERS=$WORKERS"

# A Slurm node name need not be a host name, so ask Slurm for each node's address.
mapfile -t nodes < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
hosts=()
for node in "${nodes[@]:0:3}"; do
    hosts+=("$(sinfo --all --noheader --nodes="$node" --format=%o | sort -u):$PORT")
done

# The network is shared, so all connections use TLS, with certificates from this secret. Only this user can read it.
umask 077
mkdir -p "$DATA"
[ -s "$DATA/secret" ] || head -c 32 /dev/urandom | base64 > "$DATA/secret"
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-$((CPUS / WORKERS))}

# Slurm warns only this shell, which forwards the warning to a --restart-together job. It would kill other workers.
[[ ${1-} == -* ]] || set -- -- "$@"
words=" $*" grace=20
if [[ "${words%% -- *} " == *" --restart-together "* ]]; then
    grace=300
    export PARAMSERVER_STORAGE=${PARAMSERVER_STORAGE:-$(realpath "$DATA")/runs}
    trap 'kill -USR1 $! || true' USR1
fi

# The step names its CPUs, because whether srun inherits --cpus-per-task depends on the Slurm version.
# WaitTime must not end the job while a launcher keeps its server running for the others.
# Slurm never restarts a task, so a failed launcher ends the step at once instead of leaving the others to wait.
# When the job is cancelled, this shell must outlive the step, so that the workers and servers can shut down.
trap : TERM
srun --ntasks="$SLURM_NNODES" --ntasks-per-node=1 --cpus-per-task="$CPUS" --wait=0 --kill-on-bad-exit=1 \
    paramserver launch -n "$WORKERS" --max-restarts $((4 * WORKERS)) --grace $grace \
    --hosts "${hosts[*]}" --local-servers "$DATA" --secret-file "$DATA/secret" "$@" &
while kill -0 $! 2> /dev/null; do wait $! || true; done # Each signal interrupts the wait.
wait $! && exit || code=$?

# A preempted job that exits within its grace time counts as failed, so wait until Slurm requeues or cancels it.
while [[ $(scontrol show job "$SLURM_JOB_ID") == *JobState=RUNNING*PreemptTime=[0-9]* ]]; do sleep 5 || true; done
exit $code
