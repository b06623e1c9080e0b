# Archives the changes of the keyspaces that have a history, between the nightly backups. It waits while there is none.
# A volume for backups needs the access mode ReadWriteMany, or this pod can keep the CronJob from mounting it.
# Apply backup.yaml first, which has the service account. See docs/operations/kubernetes.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvbus-archive
  labels: { app: kvbus-archive }
spec:
  replicas: 1
  selector:
    matchLabels: { app: kvbus-archive }
  template:
    metadata:
      labels: { app: kvbus-archive }
    spec:
${pod}
