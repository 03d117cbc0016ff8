# A pod for running the CLI inside the cluster. The CLI needs UDP, which `kubectl port-forward` does not support.
#
#     kubectl exec deploy/dynamomini-admin -- dynamomini doctor
#
# Anyone who may run commands in this pod is an administrator of the cluster.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: dynamomini-backups
  labels: {app.kubernetes.io/name: dynamomini-admin}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 20Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: dynamomini-admin
  labels: {app.kubernetes.io/name: dynamomini-admin}
spec:
  replicas: 1
  # Only one host at a time can mount the volume.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: dynamomini-admin}
  template:
    metadata:
      labels: {app.kubernetes.io/name: dynamomini-admin}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # `sleep` ignores SIGTERM when it runs as process 1, so a longer grace period would only delay the pod's deletion.
      terminationGracePeriodSeconds: 1
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: admin
          image: registry.example.org/dynamomini:0.6.0
          command: [sleep, infinity]
          env:
            - {name: DYNAMOMINI_CLIENT_CLUSTER_NAME, value: shop}
            - {name: DYNAMOMINI_CLIENT_NODES, value: "dynamomini-0.dynamomini:7400,dynamomini-1.dynamomini:7400,dynamomini-2.dynamomini:7400"}
            - {name: DYNAMOMINI_CLIENT_TLS_CA, value: /tls/ca.crt}
            - {name: DYNAMOMINI_CLIENT_TLS_CERT, value: /tls/admin.crt}
            - {name: DYNAMOMINI_CLIENT_TLS_KEY, value: /tls/admin.key}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tls, mountPath: /tls, readOnly: true}
            - {name: backups, mountPath: /backups}
      volumes:
        - name: tls
          secret: {secretName: dynamomini-admin, defaultMode: 0440}
        - name: backups
          persistentVolumeClaim: {claimName: dynamomini-backups}
