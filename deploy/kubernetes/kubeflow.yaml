# Kubeflow Trainer 2: the nodes of a TrainJob need no server, and may fail at any time.
#
#   openssl rand -hex 16 | tr -d '\n' |
#     kubectl create secret generic gradfold-join --from-file secret=/dev/stdin
#   kubectl apply -f kubeflow.yaml
#
# All TrainJobs of this runtime share the secret and the volume, so their owners must be trusted.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata: {name: gradfold}
spec:
  mlPolicy: {numNodes: 1, torch: {}} # sets PET_NODE_RANK and PET_NNODES
  template:
    spec:
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              backoffLimit: 100
              template:
                metadata:
                  labels: {app: gradfold-of-trainjob}
                spec:
                  restartPolicy: OnFailure
                  securityContext:
                    runAsNonRoot: true
                    runAsUser: 1000
                    fsGroup: 1000 # the nodes may write to the volume
                    seccompProfile: {type: RuntimeDefault}
                  containers:
                    - name: node
                      env:
                        - name: GRADFOLD_JOB
                          valueFrom:
                            fieldRef:
                              fieldPath: metadata.labels['jobset.sigs.k8s.io/jobset-name']
                        - name: JOIN_SECRET
                          valueFrom:
                            secretKeyRef: {name: gradfold-join, key: secret}
                        - name: GRADFOLD_JOIN # two nodes tell the addresses of all others
                          value: $(JOIN_SECRET)@$(GRADFOLD_JOB)-node-0-{0..1}.$(GRADFOLD_JOB)
                        - {name: GRADFOLD_CHECKPOINT_DIR, value: /checkpoints}
                      securityContext:
                        allowPrivilegeEscalation: false
                        capabilities: {drop: [ALL]}
                      volumeMounts:
                        - {name: checkpoints, mountPath: /checkpoints}
                  volumes:
                    - {name: checkpoints, persistentVolumeClaim: {claimName: gradfold-checkpoints}}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata: {name: ddp-1}
spec:
  runtimeRef: {name: gradfold, kind: TrainingRuntime}
  trainer:
    numNodes: 2
    image: training:1 # the target "worker" of deploy/Dockerfile, with client/examples/ddp.py
    command: [gradfold, run, --resume, --nnodes, $(PET_NNODES), ddp.py]
---
# Only pods of this namespace reach the nodes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: gradfold-of-trainjob}
spec:
  podSelector:
    matchLabels: {app: gradfold-of-trainjob}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {}}]
---
# The file system of the volume needs flock between machines, as NFS 4 has.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: gradfold-checkpoints}
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 10Gi} # two checkpoints for each pod
