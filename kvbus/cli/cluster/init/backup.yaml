# A nightly backup of the cluster in kvbus.yaml. See docs/operations/kubernetes.md.
# To give the backups a cloud role, bind the role to this service account.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: kvbus-backup
automountServiceAccountToken: false
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: kvbus-backup
  labels: { app: kvbus-backup }
spec:
  schedule: "0 2 * * *"
  timeZone: Etc/UTC
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A backup that hangs must not block the next one.
      activeDeadlineSeconds: 72000
      template:
        metadata:
          labels: { app: kvbus-backup }
        spec:
          serviceAccountName: kvbus-backup
          restartPolicy: Never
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
              args: [backup, ${location}, --keep=7]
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
