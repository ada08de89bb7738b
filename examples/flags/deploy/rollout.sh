#!/bin/sh
# Replaces the outdated pods one at a time, and never one that the quorum needs.
# Usage: rollout.sh [SECONDS]   (how long each step may take; default: 900)
set -eu
limit=${1:-900}

field() { kubectl get statefulset flags --output="jsonpath={$1}"; }

# Prints the first of these pods that may stop. A broken pod is the only one that may.
stoppable() {
    for pod; do
        if kubectl exec statefulset/flags -- kontiki may-stop --server="$pod.flags:4647" >&2; then
            echo "$pod"
            return
        fi
    done
    return 1
}

is_ready() { kubectl wait pod "$1" --for=condition=Ready --timeout=2s >&2; }

is_observed() { [ "$(field .status.observedGeneration)" = "$(field .metadata.generation)" ]; }

retry() {
    deadline=$(($(date +%s) + limit))
    until "$@"; do
        if [ "$(date +%s)" -ge "$deadline" ]; then
            echo "The rollout has stopped at: $*. Fix the cause, and run it again." >&2
            exit 1
        fi
        sleep 1
    done
}

retry is_observed
revision=$(field .status.updateRevision)
while :; do
    outdated=$(kubectl get pods --selector="app=flags,controller-revision-hash!=$revision" \
        --output='jsonpath={.items[*].metadata.name}')
    [ -n "$outdated" ] || break
    pod=$(retry stoppable $outdated)
    kubectl delete pod "$pod"
    retry is_ready "$pod"
done
