# kvbus autoscale. Its role allows it to scale the StatefulSet and to write the ConfigMap below, and nothing else.
# The ConfigMap records which pod the autoscaler has requested.
apiVersion: v1
kind: ConfigMap
metadata:
  name: kvbus-autoscale
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: kvbus-autoscale
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: kvbus-autoscale
rules:
  - apiGroups: [apps]
    resources: [statefulsets/scale]
    resourceNames: [kvbus]
    verbs: [get, patch]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [kvbus-autoscale]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: kvbus-autoscale
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: kvbus-autoscale }
subjects:
  - { kind: ServiceAccount, name: kvbus-autoscale }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvbus-autoscale
  labels: { app: kvbus-autoscale }
spec:
  replicas: 1
  # Never run two autoscalers, because they would scale the cluster concurrently.
  strategy: { type: Recreate }
  selector:
    matchLabels: { app: kvbus-autoscale }
  template:
    metadata:
      labels: { app: kvbus-autoscale }
    spec:
      serviceAccountName: kvbus-autoscale
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: autoscale
          image: kvbus
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          command: [sh, -ec, 'if [ -e /keys/admin.key ]; then export KVBUS_KEY=/keys/admin.key; fi; exec kvbus autoscale "$@"', sh]
          args:
            - --provider=kubernetes
            - --namespace=$(NAMESPACE)
            - --connect=kvbus-0.kvbus:7400,kvbus-1.kvbus:7400,kvbus-2.kvbus:7400
            - --min=3
            - --max=6
            - --http=*:7404
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
          ports:
            - { name: http, containerPort: 7404 }
          resources:
            requests: { cpu: 50m, memory: 128Mi }
          volumeMounts:
            - { name: keys, mountPath: /keys, readOnly: true }
      volumes:
        - name: keys
          secret:
            secretName: kvbus-keys
            optional: true
            defaultMode: 0400
            # Decommissioning a node needs the admin role. The nodes' cluster.key stays out of this pod.
            items: [{ key: admin.key, path: admin.key }]
