# The test's cluster has no bucket, so tests/deploy/pods mounts this claim as the checkpoint folder.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: gradfold-checkpoints}
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 10Gi}
