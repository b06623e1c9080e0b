#!/bin/sh
# Usage: apply.sh [--restart] [KUBECTL OPTIONS, such as --namespace]
#
# Apply kvbus.yaml without changing the number of pods, and replace the outdated pods one at a time. With --restart,
# replace all pods. In a namespace that has neither the StatefulSet nor its volumes, found a new cluster.
#
# Kubernetes' own rolling update waits only for the pods with higher numbers, so it can stop a second pod. This script
# therefore sets the update strategy OnDelete, deletes the pods itself, and then restores the strategy RollingUpdate.
set -eu
restart=
if [ "${1-}" = --restart ]; then
  restart=yes
  shift
fi
file=$(dirname "$0")/kvbus.yaml
if grep -q 'name: KVBUS_SECURITY__KEYS,' "$file"; then
  secret=$(kubectl get secret kvbus-keys --ignore-not-found --output name "$@")
  if [ -z "$secret" ]; then
    echo "the Secret kvbus-keys is missing, so nothing was changed; create it in this namespace," \
      "or make the edit for an open cluster that $file describes" >&2
    exit 1
  fi
fi

# Let the first three pods found the cluster. The annotation lets a later run continue an interrupted installation.
found_cluster() {
  is_new=$(kubectl get statefulset kvbus --output 'jsonpath={.metadata.annotations.kvbus-new-cluster}' "$@")
  if [ -z "$is_new" ]; then return; fi
  running='jsonpath={.status.containerStatuses[?(@.name=="kvbus")].state.running}'
  for pod in kvbus-0 kvbus-1 kvbus-2; do
    echo "waiting until $pod runs"
    until [ -n "$(kubectl get pod "$pod" --ignore-not-found --output "$running" "$@")" ]; do sleep 1; done
  done
  # Remove the annotation first, so that it cannot outlive the cluster's volumes.
  kubectl annotate statefulset kvbus kvbus-new-cluster- "$@"
  trap 'echo "the cluster is not founded; run in each of the first three pods: touch /data/NEW_CLUSTER" >&2' EXIT
  for pod in kvbus-0 kvbus-1 kvbus-2; do kubectl exec "$pod" "$@" -- touch /data/NEW_CLUSTER; done
  trap - EXIT
}

replicas=$(kubectl get statefulset kvbus --ignore-not-found --output 'jsonpath={.spec.replicas}' "$@")
if [ -z "$replicas" ]; then
  # The volumes of an existing cluster outlive its StatefulSet.
  claims=$(kubectl get persistentvolumeclaim --output name "$@")
  volumes=$(printf '%s\n' "$claims" |
    awk -F - '/\/data-kvbus-[0-9]+$/ && $NF >= count { count = $NF + 1 } END { print count + 0 }')
  if [ "$volumes" = 0 ]; then
    # Only a new cluster can get copysets.
    kubectl apply --filename - "$@" <<EOF
{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "kvbus-placement"}, "data": {"copysets": "true"}}
EOF
    kubectl apply --filename "$file" "$@"
    kubectl annotate statefulset kvbus kvbus-new-cluster=true "$@"
    found_cluster "$@"
    exit
  fi
  # An adoption waits for all members, so the copy of a larger cluster needs a pod for each restored volume.
  if [ -n "$(kubectl get configmap kvbus-adopt --ignore-not-found --output name "$@")" ]; then
    awk -v volumes="$volumes" '/^  replicas:/ && $2 < volumes { $0 = "  replicas: " volumes } { print }' "$file" |
      kubectl apply --filename - "$@"
    exit
  fi
  echo "volume claims exist, so no cluster is founded; if they are empty and you want a new cluster," \
    "run in each of the first three pods: touch /data/NEW_CLUSTER"
  exec kubectl apply --filename "$file" "$@"
fi

# A manifest that has its own update strategy keeps it.
strategy='  updateStrategy: { type: OnDelete, rollingUpdate: null }'
if grep -q '^  updateStrategy:' "$file"; then strategy=; fi
manifest=$(awk -v replicas="$replicas" -v strategy="$strategy" '
  /^  replicas:/ { $0 = "  replicas: " replicas }
  /^  serviceName:/ { print strategy }
  { print }' "$file")
printf '%s\n' "$manifest" | kubectl apply --filename - "$@"
trap 'echo "the update is not finished; run $0 again to continue it" >&2' EXIT
trap 'exit 130' INT TERM
if [ -n "$restart" ]; then kubectl rollout restart statefulset kvbus "$@"; fi

set_fields='{.metadata.namespace}|{.metadata.resourceVersion}|{.metadata.generation}|{.status.observedGeneration}|'\
'{.spec.updateStrategy.type}|{.spec.replicas}|{.status.updateRevision}|{.metadata.annotations.kvbus-stopping}'
pod_fields='{range .items[*]}{.metadata.name}|{.metadata.uid}|{.metadata.labels.controller-revision-hash}|'\
'{.metadata.deletionTimestamp}|{.status.conditions[?(@.type=="Ready")].status}|{.status.phase}|'\
'{.status.containerStatuses[?(@.name=="kvbus")].state.waiting.reason}{"\n"}{end}'

# Read pod_fields and print the next step: "delete POD UID" for a pod that is not running, "stop POD UID" for a pod
# that is, "wait PODS", "updated PODS" if PODS are up to date but not ready, or "done".
next_step() {
  awk -F '|' -v replicas="$replicas" -v revision="$revision" -v stopping="$stopping" '
    { uid[$1] = $2; outdated[$1] = $3 != revision; deleted[$1] = $4 != ""; ready[$1] = $4 == "" && $5 == "True" }
    { idle[$1] = $6 == "Pending" || $7 != "" }
    END {
      for (number = 0; number < replicas; number++) {
        pod = "kvbus-" number
        if (outdated[pod] && idle[pod] && !deleted[pod]) { print "delete", pod, uid[pod]; exit }
        if (outdated[pod]) last = pod
        if (!ready[pod]) { unready = unready " " pod; candidate = pod }
        if (stopping != "" && uid[pod] == stopping) chosen = pod
      }
      if (last == "") { print (unready == "" ? "done" : "updated" unready); exit }
      if (unready == "") candidate = last
      if (outdated[chosen]) candidate = chosen
      is_safe = unready == "" || unready == " " candidate
      if (is_safe && outdated[candidate] && !deleted[candidate]) print "stop", candidate, uid[candidate]
      else print "wait" unready
    }'
}

# Run kubectl. Return 1 if the object has changed in the meantime, and exit on any other error.
try_kubectl() {
  error=$(kubectl "$@" 2>&1) && return
  case $error in
    *Conflict* | *NotFound* | *"has been modified"*) return 1 ;;
  esac
  echo "$error" >&2
  exit 1
}

# Exit if a pod refuses new data. The other pods may follow it once they are replaced.
check_writable() {
  name=$1
  shift
  if kubectl get --raw "/api/v1/namespaces/$namespace/pods/$name:7403/proxy/metrics" --request-timeout 10s "$@" \
    2>/dev/null | grep -q '^kvbus_read_only.* 1'; then
    echo "$name is read-only; free space on its volume before you replace the next pod" >&2
    exit 1
  fi
}

has_stopped='' reported='' replaced=''
while :; do
  fields=$(kubectl get statefulset kvbus --output "jsonpath=$set_fields" "$@")
  IFS='|' read -r namespace version generation observed type replicas revision stopping <<EOF
$fields
EOF
  if [ "$type" != OnDelete ]; then break; fi
  # Wait until the controller has computed the new revision. If it has never seen the StatefulSet, there are no pods.
  if [ "${observed:-$generation}" != "$generation" ]; then
    sleep 1
    continue
  fi
  pods=$(kubectl get pods --selector app=kvbus --output "jsonpath=$pod_fields" "$@")
  step=$(printf '%s\n' "$pods" | next_step)
  action=${step%% *} details=${step#* }
  pod=${details%% *} uid=${details#* }
  if [ "$action" = updated ] && [ -z "$has_stopped" ]; then action='done'; fi
  case $action in
    stop | delete)
      if [ "$action" = stop ]; then
        if [ -n "$replaced" ]; then check_writable "$replaced" "$@"; fi
        # Record the choice first, so that two runs of this script cannot stop different pods.
        try_kubectl annotate statefulset kvbus "kvbus-stopping=$uid" --overwrite --resource-version "$version" "$@" ||
          continue
        has_stopped=yes replaced=$pod
      fi
      echo "replacing $pod"
      reported=
      try_kubectl delete --raw "/api/v1/namespaces/$namespace/pods/$pod" --filename - "$@" <<EOF || continue
{"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": {"uid": "$uid"}}
EOF
      ;;
    wait | updated)
      if [ "$details" != "$reported" ]; then echo "waiting until these pods are ready: $details"; fi
      reported=$details
      sleep 1
      ;;
    done)
      if [ -z "$strategy" ]; then break; fi
      patch="{\"metadata\": {\"resourceVersion\": \"$version\"}, \"spec\": {\"updateStrategy\": null}}"
      if try_kubectl patch statefulset kvbus --type merge --patch "$patch" "$@"; then break; fi
      ;;
    *) exit 1 ;;
  esac
done
trap - EXIT
found_cluster "$@"
