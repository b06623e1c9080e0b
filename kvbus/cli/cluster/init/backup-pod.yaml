serviceAccountName: kvbus-backup
restartPolicy: ${restart_policy}
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
containers:
  - name: backup
    image: kvbus
    imagePullPolicy: IfNotPresent
    securityContext:
      allowPrivilegeEscalation: false
      capabilities: { drop: [ALL] }
    command: [sh, -ec, 'if [ -e /keys/admin.key ]; then export KVBUS_KEY=/keys/admin.key; fi; exec kvbus "$$@"', sh]
    args: [backup, ${location}, ${option}]
    env:
      - { name: KVBUS_CONNECT, value: "kvbus-0.kvbus:7400,kvbus-1.kvbus:7400,kvbus-2.kvbus:7400" }
    resources:
      requests: { cpu: 250m, memory: 256Mi }
    volumeMounts:
      - { name: keys, mountPath: /keys, readOnly: true }
    ${container}
volumes:
  - name: keys
    secret:
      secretName: kvbus-keys
      optional: true
      defaultMode: 0400
      # A backup needs the admin role. The nodes' cluster.key stays out of this pod.
      items: [{ key: admin.key, path: admin.key }]
${volume}
