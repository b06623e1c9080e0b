# This series tells the alert KvbusBackupMissing that the cluster has scheduled backups.
groups:
  - name: kvbus-backups
    rules:
      - record: cluster:kvbus_backups:scheduled
        expr: vector(1)
        labels: { cluster: ${cluster} }
