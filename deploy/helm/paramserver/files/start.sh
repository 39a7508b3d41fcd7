# A pod beyond the founders gets its number from the cluster, so the member list never changes.
if [ "$PARAMSERVER_NODE" -gt "$FOUNDERS" ]; then
    unset PARAMSERVER_NODE PARAMSERVER_MEMBERS
    export PARAMSERVER_JOIN_CLUSTER="$PARAMSERVER_SERVERS" PARAMSERVER_JOIN="$POD_ADDRESS"
fi
# The pod's grace period is long for the sake of its hook. The server itself gets 14 s after SIGTERM.
exec timeout --foreground --kill-after=14 0 paramserver server
