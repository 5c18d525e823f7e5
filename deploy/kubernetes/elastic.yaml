# An example: five elastic workers in C. Delete any pod, or change `parallelism` while they train.
#
# First start the server, as kustomization.yaml tells. The server keeps the model in the state
# directory of servers.yaml, which is on a lasting volume. Then run in the top folder:
#
#   gradfoldctl token new --identity deploy/kubernetes/secrets --job c-digits --quiet |
#     kubectl create secret generic c-digits --from-file token=/dev/stdin
#   kubectl apply -f deploy/kubernetes/elastic.yaml
#
# For the image, build the target "c-worker" of deploy/Dockerfile. docs/elastic.md is the guide.
apiVersion: batch/v1
kind: Job
metadata:
  name: c-digits
spec:
  parallelism: 5    # without `completions`, the Job is complete when its pods end, one with success
  backoffLimit: 100 # a killed worker is replaced
  podFailurePolicy:
    rules:
      - action: Ignore # an eviction does not count for backoffLimit
        onPodConditions: [{type: DisruptionTarget}]
      - action: FailJob # the program has reported an error, which a new pod would repeat
        onExitCodes: {operator: In, values: [1, 2]}
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 1 # a worker has nothing to save
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000 # the workers may read the token
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: c-worker:1
          args: [/digits.csv, "100"] # a micro-batch takes 100 ms
          envFrom:
            - configMapRef: {name: gradfold-workers} # GRADFOLD_SERVER
          env:
            - {name: GRADFOLD_TOKEN_FILE, value: /token/token}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: token, mountPath: /token, readOnly: true}
      volumes:
        - name: token
          secret: {secretName: c-digits, defaultMode: 0440}
