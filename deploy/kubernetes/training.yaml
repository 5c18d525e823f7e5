# An example: four workers of one training. `kubectl apply -f deploy/kubernetes/training.yaml`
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
  backoffLimit: 100       # a worker that fails starts again, and the training goes on
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: training:1
          command: [gradfold, run, --job, digits-1, --nnodes, "4", train.py]
          env:
            - {name: GRADFOLD_TOKEN_FILE, value: /secrets/token}
            - {name: HOME, value: /tmp}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          envFrom:
            - configMapRef: {name: gradfold-workers}
          volumeMounts:
            - {name: token, mountPath: /secrets, readOnly: true}
      volumes:
        - name: token
          secret: {secretName: gradfold-workers}
