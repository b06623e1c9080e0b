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
${pod}
