# An example: four workers that train with ServerOptimizer. docs/optimizer.md is the guide.
#
# First start the server, as kustomization.yaml tells. For the image, build the target "worker" of
# deploy/Dockerfile, and add your program as train.py, such as client/examples/recommender.py with
# the package wordnet-base. Then run in the top folder:
#
#   gradfoldctl token new --identity deploy/kubernetes/secrets --job recommender --for 30d --quiet |
#     kubectl create secret generic recommender --from-file token=/dev/stdin
#   kubectl apply -f deploy/kubernetes/recommender.yaml
#
# The workers need no volume and no torchrun. A new pod continues at the step of the one that it
# replaces, and the others wait for it.
apiVersion: batch/v1
kind: Job
metadata:
  name: recommender
spec:
  completions: 4
  parallelism: 4
  completionMode: Indexed
  podReplacementPolicy: Failed # two pods must not run as the same worker
  backoffLimit: 20 # a program that always fails makes the Job fail
  podFailurePolicy:
    rules:
      - action: Ignore # an eviction does not count for backoffLimit
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
  template:
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000 # the workers may read the token
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: recommender:1
          command: [python3, train.py]
          env:
            - name: RANK
              valueFrom:
                fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
            - {name: WORLD_SIZE, value: "4"} # as `completions`
            - {name: GRADFOLD_TOKEN_FILE, value: /token/token}
          envFrom:
            - configMapRef: {name: gradfold-workers} # the server's address
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: token, mountPath: /token, readOnly: true}
      volumes:
        - name: token
          secret: {secretName: recommender, defaultMode: 0440}
