# Kubeflow Trainer 2: each TrainJob gets a server beside its nodes. Nodes may fail at any time.
#
#   gradfold token init secrets
#   gradfold token new --identity secrets --job 'ddp-*' --quiet > secrets/worker.token
#   kubectl create secret generic gradfold-identity --from-file secrets
#   kubectl create secret generic gradfold-token --from-file secrets/worker.token
#   kubectl apply -f kubeflow.yaml
#
# The state of a training ends with the pod of its server. The servers of servers.yaml keep it.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata: {name: gradfold}
spec:
  mlPolicy: {numNodes: 1, torch: {}} # sets PET_NODE_RANK and PET_NNODES
  template:
    spec:
      successPolicy: {operator: All, targetReplicatedJobs: [node]} # ends the server, too
      replicatedJobs:
        - name: server
          template:
            spec:
              template:
                metadata:
                  labels: {app: gradfold-of-trainjob}
                spec:
                  restartPolicy: OnFailure
                  automountServiceAccountToken: false
                  securityContext:
                    runAsNonRoot: true
                    seccompProfile: {type: RuntimeDefault}
                    fsGroup: 743 # the group of the server may read the secrets
                  containers:
                    - name: server
                      image: gradfoldd:0.9.0 # of deploy/Dockerfile
                      env:
                        - {name: GRADFOLDD_IDENTITY, value: /secrets}
                        - {name: GRADFOLDD_LOCAL, value: token} # as in servers.yaml
                        - {name: GRADFOLDD_STATE_DIR, value: /state/jobs}
                      securityContext:
                        allowPrivilegeEscalation: false
                        capabilities: {drop: [ALL]}
                      volumeMounts:
                        - {name: secrets, mountPath: /secrets}
                        - {name: state, mountPath: /state}
                  volumes:
                    - {name: secrets, secret: {secretName: gradfold-identity, defaultMode: 0440}}
                    - {name: state, emptyDir: {}}
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              backoffLimit: 100
              template:
                spec:
                  restartPolicy: OnFailure # also if the server has not started yet
                  securityContext:
                    runAsNonRoot: true
                    runAsUser: 1000
                    seccompProfile: {type: RuntimeDefault}
                  containers:
                    - name: node
                      env:
                        - name: GRADFOLD_JOB
                          valueFrom:
                            fieldRef:
                              fieldPath: metadata.labels['jobset.sigs.k8s.io/jobset-name']
                        - name: GRADFOLD_SERVER
                          value: $(GRADFOLD_JOB)-server-0-0.$(GRADFOLD_JOB):7433
                        - {name: GRADFOLD_TOKEN_FILE, value: /token/worker.token}
                      securityContext:
                        allowPrivilegeEscalation: false
                        capabilities: {drop: [ALL]}
                      volumeMounts:
                        - {name: token, mountPath: /token}
                  volumes:
                    - {name: token, secret: {secretName: gradfold-token}}
---
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata: {name: ddp-1}
spec:
  runtimeRef: {name: gradfold, kind: TrainingRuntime}
  trainer:
    numNodes: 2
    image: training:1 # the target "worker" of deploy/Dockerfile, with client/examples/ddp.py
    command: [gradfold, run, --nnodes, $(PET_NNODES), ddp.py]
---
# Only pods of this namespace reach these servers, and only as workers.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: gradfold-of-trainjob}
spec:
  podSelector:
    matchLabels: {app: gradfold-of-trainjob}
  policyTypes: [Ingress, Egress]
  ingress:
    - from: [{podSelector: {}}]
      ports: [{port: 7433}]
