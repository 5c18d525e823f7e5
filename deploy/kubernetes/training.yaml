# An example: four workers of one training. They need no server.
#
#   openssl rand -hex 16 | tr -d '\n' |
#     kubectl create secret generic digits-1 --from-file secret=/dev/stdin
#   kubectl apply -f deploy/kubernetes/training.yaml
#
# For the image, build the target "worker" of deploy/Dockerfile, and add your program as train.py.
# Any program for torchrun works: see docs/launcher.md.
apiVersion: batch/v1
kind: Job
metadata:
  name: digits-1
spec:
  completions: 4
  parallelism: 4
  completionMode: Indexed # a new pod has the host name of the one that it replaces
  backoffLimit: 100       # a worker that fails starts again, and the training continues
  template:
    spec:
      subdomain: digits-1
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000 # the workers may write to the volume
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: training:1
          command: [gradfold, run, --job, digits-1, --resume, --nnodes, "4", train.py]
          env:
            - name: JOIN_SECRET
              valueFrom:
                secretKeyRef: {name: digits-1, key: secret}
            - {name: GRADFOLD_JOIN, value: "$(JOIN_SECRET)@digits-1-{0..3}.digits-1"}
            - {name: GRADFOLD_CHECKPOINT_DIR, value: /checkpoints}
            - {name: HOME, value: /tmp}
          # To ask for a GPU, remove the next "#". Untried: no pod has run with a GPU.
          # resources: {limits: {nvidia.com/gpu: 1}}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: checkpoints, mountPath: /checkpoints}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: checkpoints
          persistentVolumeClaim: {claimName: digits-1}
        - name: shm # the default of 64 MB is too small for the processes of a DataLoader
          emptyDir: {medium: Memory, sizeLimit: 1Gi}
---
# Gives the pods the names that GRADFOLD_JOIN lists.
apiVersion: v1
kind: Service
metadata: {name: digits-1}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {job-name: digits-1}
---
# The file system of the volume needs flock between machines, as NFS 4 has.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: digits-1}
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 10Gi} # two checkpoints for each pod
