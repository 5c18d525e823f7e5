# The checkpoint folder of elastic.yaml. It has its own file, so that deleting the workers keeps it.
# Choose a storage class that outlives the nodes, such as NFS or a mounted bucket.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: gradfold-checkpoints}
spec:
  accessModes: [ReadWriteMany]
  resources:
    # Seven times the state. With float32 and Adam, 10Gi serve 125 million trained parameters.
    requests: {storage: 10Gi}
