# The checkpoint folder of elastic.yaml. It has its own file, so that deleting the workers keeps it.
# Choose a storage class that outlives the nodes, such as NFS or a mounted bucket.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: gradfold-checkpoints}
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 10Gi}
