# A pod beyond the founders gets its number from the cluster, so the member list never changes.
if [ "$PARAMSERVER_NODE" -gt "$FOUNDERS" ]; then
    unset PARAMSERVER_NODE PARAMSERVER_MEMBERS
    export PARAMSERVER_JOIN_CLUSTER="$PARAMSERVER_SERVERS" PARAMSERVER_JOIN="$POD_ADDRESS"
    # During an upgrade, the founders may not have the name yet. A new pod gets it from them.
    [ -e "$PARAMSERVER_DATA_DIR/identity" ] || unset PARAMSERVER_CLUSTER_NAME
fi
# The pod's grace period is long for the sake of its hook. The server itself gets 14 s after SIGTERM.
exec timeout --foreground --kill-after=14 0 paramserver server
