#!/bin/sh
# shellcheck disable=SC2153  # the job sets the variables
# Fails if a rollback could cost the majority. The variables with TO_ describe the revision to go back to, and the others the
# one in force. A ConfigMap of 0.2.0 has only INITIAL_CLUSTER.
refuse() {
  echo "The rollback is refused, and nothing was changed: $1."
  echo "If helm history shows it as pending, roll back to the revision that is deployed."
  exit 1
}

replicas=0
IFS=,
for _ in $INITIAL_CLUSTER; do replicas=$((replicas + 1)); done
majority=$((replicas / 2 + 1))
case $INITIAL_CLUSTER in
  *=https:*) step=2 ;;
  *) step=${PEER_TLS_STEP:-0} ;;
esac

if [ "$TO_REPLICAS" -lt "$majority" ]; then
  refuse "$TO_REPLICAS of $replicas members are no majority; scale to $majority first"
fi
if [ "$TO_REPLICAS" -eq "$majority" ] && [ "$TO_REPLICAS" -lt "$replicas" ] && [ "$TO_POD_HASH" != "$POD_HASH" ]; then
  refuse "it would restart members while only $majority of $replicas run; scale to $TO_REPLICAS first"
fi
case $step$TO_PEER_TLS_STEP in
  02 | 20) [ "$replicas" -le 1 ] || refuse "it would turn TLS for peers on or off in one step; upgrade with tls.peers.prepareOnly=true first" ;;
esac
if [ -n "$TO_RECOVERY" ] && [ "$TO_RECOVERY" != "$RECOVERY" ]; then
  refuse "that revision asks for a recovery; choose another one"
fi
