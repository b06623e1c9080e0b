#!/bin/sh
# Apply kvbus.yaml without changing the number of pods. Arguments such as --namespace are passed to kubectl.
set -eu
replicas=$(kubectl get statefulset kvbus --ignore-not-found --output 'jsonpath={.spec.replicas}' "$@")
script=${replicas:+"s/^  replicas: .*/  replicas: $replicas/"}
manifest=$(sed "$script" "$(dirname "$0")/kvbus.yaml")
printf '%s\n' "$manifest" | kubectl apply --filename - "$@"
