# Backs up the cluster every night to the volume of the admin pod, and deletes the backups that are no longer needed.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: dynamomini-backup
  labels: {app.kubernetes.io/name: dynamomini-backup}
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      template:
        metadata:
          labels: {app.kubernetes.io/name: dynamomini-backup}
        spec:
          # An interrupted backup resumes.
          restartPolicy: OnFailure
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 7400
            runAsGroup: 7400
            fsGroup: 7400
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          # Only the pods on one host can mount the volume.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector:
                    matchLabels: {app.kubernetes.io/name: dynamomini-admin}
          containers:
            - name: backup
              image: registry.example.org/dynamomini:0.6.0
              # --overdue-after must exceed the interval of the schedule plus the duration of a backup.
              args: [backup, create, /backups/shop, --keep, 7d, --overdue-after, 30h]
              env:
                - {name: DYNAMOMINI_CLIENT_CLUSTER_NAME, value: shop}
                - {name: DYNAMOMINI_CLIENT_NODES, value: "dynamomini-0.dynamomini:7400,dynamomini-1.dynamomini:7400,dynamomini-2.dynamomini:7400"}
                - {name: DYNAMOMINI_CLIENT_TLS_CA, value: /tls/ca.crt}
                - {name: DYNAMOMINI_CLIENT_TLS_CERT, value: /tls/admin.crt}
                - {name: DYNAMOMINI_CLIENT_TLS_KEY, value: /tls/admin.key}
              resources:
                requests: {cpu: 100m, memory: 128Mi}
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
