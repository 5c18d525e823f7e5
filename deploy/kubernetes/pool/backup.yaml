# Exports each job to the volume "gradfold-backups" once an hour. A file is replaced only by a
# complete one. docs/spread.md tells how to restore it.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: gradfold-backup
spec:
  schedule: "0 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            seccompProfile: {type: RuntimeDefault}
            fsGroup: 743 # the group of the image's user may read the token, and write the volume
          containers:
            - name: export
              image: gradfoldd
              command: [bash, -ec]
              args:
                - |
                  jobs=$(gradfoldctl jobs) status=0
                  for job in $jobs; do
                    gradfoldctl export --force -- "$job" "$job.safetensors" || status=1
                  done
                  exit $status
              workingDir: /backups
              env:
                - {name: GRADFOLD_TOKEN_FILE, value: /secrets/root.token}
              envFrom:
                - configMapRef: {name: gradfold-workers}
              securityContext:
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: secrets, mountPath: /secrets, readOnly: true}
                - {name: backups, mountPath: /backups}
          volumes:
            - name: secrets
              secret:
                secretName: gradfold-servers
                defaultMode: 0440
                items: [{key: root.token, path: root.token}]
            - name: backups
              persistentVolumeClaim: {claimName: gradfold-backups}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: gradfold-backups}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 64Gi} # all jobs with their optimizers' state, and the largest once more
