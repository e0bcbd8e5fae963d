# A nightly backup of the cluster in chronosdb.yaml. docs/deployment.md shows how to restore it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: chronosdb-backups
spec:
  # A restore reads it in all zones at once. Set a storageClassName that allows this, and whose
  # volumes the group 10001 may write to.
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 100Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: chronosdb-backup
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          # Not the nodes' name, which the Services and the disruption budget select.
          labels: {app.kubernetes.io/name: chronosdb-backup}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              # Replace with the image of the nodes.
              image: localhost/chronosdb:0.13.0
              command: [chronos, backup, create, /var/lib/backups/current]
              env:
                - {name: CHRONOS_SERVER, value: "chronosdb.chronosdb.svc:9000"}
                - {name: CHRONOS_TLS_CA, value: /etc/chronosdb/ca.pem}
                - {name: CHRONOS_TOKEN_FILE, value: /etc/chronosdb/admin.token}
              resources:
                requests: {cpu: 250m, memory: 256Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /var/lib/backups}
                - {name: login, mountPath: /etc/chronosdb, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: chronosdb-backups}
            - name: login
              secret:
                secretName: chronosdb
                defaultMode: 0440
                items:
                  - {key: ca.pem, path: ca.pem}
                  - {key: admin.token, path: admin.token}
