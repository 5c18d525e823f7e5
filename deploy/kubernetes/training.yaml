# An example: four workers of one training under torchrun. The backend starts its own servers.
#
#   kubectl apply -f deploy/kubernetes/training.yaml
#
# For the image, build the target "worker" of deploy/Dockerfile, and add your program as train.py.
# The program must save and load its own checkpoint, as client/examples/ddp.py does.
apiVersion: batch/v1
kind: Job
metadata:
  name: digits-1
spec:
  completions: 4
  parallelism: 4
  completionMode: Indexed # a new pod has the host name of the one that it replaces
  backoffLimit: 100       # if one worker fails, all four fail and restart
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
          command:
            - torchrun
            - --nnodes=4
            - --node-rank=$(JOB_COMPLETION_INDEX)
            - --master-addr=digits-1-0.digits-1
            - train.py
            - --checkpoint=/checkpoints/train.pt
          env:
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
# Gives the first pod the name in --master-addr.
apiVersion: v1
kind: Service
metadata: {name: digits-1}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {job-name: digits-1}
---
# Whoever reaches the store of torchrun can join the training. So only its own pods may connect.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: digits-1}
spec:
  podSelector:
    matchLabels: {job-name: digits-1}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {job-name: digits-1}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: digits-1}
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 10Gi} # two checkpoints
